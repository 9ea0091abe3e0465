"""Measure one contestant and print one line of JSON, the last of the output.

    python -m benchmarks.contestants pgqueuer@postgresql /tmp/marks DATABASE-NAME

Started by benchmarks.run, which makes the database and drops it.
"""

import argparse
import json

from benchmarks import contestants
from benchmarks.harness import environment, measuring
from benchmarks.harness.marks import Marks


def main():
    """Read the command line, measure, print."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("contestant", choices=[entry.name for entry in contestants.ENTRIES])
    parser.add_argument("marks", help="a file to make")
    parser.add_argument("name", help="of an empty database")
    for size, default in vars(measuring.Sizes()).items():
        parser.add_argument(f"--{size}", type=int, default=default)
    options = parser.parse_args()
    environment.end_in_order()
    sizes = measuring.Sizes(options.jobs, options.singles, options.latencies)
    noted = Marks.create(options.marks, sizes.latencies)
    contestant = contestants.named(options.contestant).load(options.name)
    found = measuring.measure(contestant, noted, sizes)
    print(json.dumps(found | {"manner": contestant.manner}))


if __name__ == "__main__":
    main()
