"""Measure django-nobroker and its peers, in rounds: each round runs every contestant once.

python3 -m benchmarks.run
python3 -m benchmarks.run --database postgresql --rounds 3 --jobs 5000
python3 -m benchmarks.run --only pgqueuer@postgresql --only django-nobroker@postgresql
python3 -m benchmarks.run --json benchmarks/results/published.json

Whoever fails is reported, and the others go on; the exit code is then 1.
"""

import contextlib
import json
import subprocess
import sys
import tempfile
from pathlib import Path

from . import contestants, summary
from .harness import environment, machine, measuring, rounds, servers
from .harness.processes import ROOT

# Seconds after which a contestant has failed.
LIMIT = 900
# Seconds that it is then given to end its workers.
GRACE = 30


def main():
    """Run what was asked for; print it, and keep it if a file was named."""
    options = parse()
    if options.list:
        print("\n".join(entry.name for entry in contestants.ENTRIES))
        return
    environment.enter(options)
    entries = chosen(options)
    sizes = measuring.Sizes(options.jobs, options.jobs // 10, options.latencies)
    report = machine.describe(
        {entry.database for entry in entries}, {entry.package for entry in entries}
    )
    report |= {"note": options.note, "sizes": vars(sizes), "rounds": []}
    for number in range(options.rounds):
        measuring.tell(f"Round {number + 1} of {options.rounds}")
        report["rounds"].append(run_round(rounds.order(entries, number), sizes))
        if options.json:
            # After each round: an hour's work is not to be lost with the last one.
            options.json.write_text(json.dumps(report, indent=1) + "\n")
    print(summary.text(report, options.against))
    sys.exit(1 if rounds.errors(report["rounds"]) else 0)


def parse():
    """Read the command line."""
    parser = environment.parser(__doc__)
    add = parser.add_argument
    add("--list", action="store_true", help="print the names of the contestants, and end")
    add("--only", action="append", metavar="NAME", help="this contestant; may be repeated")
    add("--database", choices=servers.KINDS, action="append", help="may be repeated")
    add("--rounds", type=environment.positive, default=5)
    add("--jobs", type=environment.positive, default=20_000, help="to drain, at most")
    add("--latencies", type=environment.positive, default=100, help="jobs for an idle worker")
    add("--json", type=Path, metavar="FILE", help="where to keep the results")
    add("--note", default="", help="what a reader of the results should know of this run")
    add("--against", metavar="NAME", help="whom to compare with; default: ours, by database")
    return parser.parse_args()


def chosen(options):
    """Return the entries that were asked for; all, if none were."""
    known = {entry.name for entry in contestants.ENTRIES}
    if unknown := {*(options.only or ()), *filter(None, [options.against])} - known:
        sys.exit(f"No contestant is called {', '.join(sorted(unknown))}; see --list.")
    found = [
        entry
        for entry in contestants.ENTRIES
        if (not options.only or entry.name in options.only)
        and (not options.database or entry.database in options.database)
    ]
    if not found:
        sys.exit("None of the contestants named works on that database; see --list.")
    return contestants.available(found)


def run_round(entries, sizes):
    """Return {name: its figures, or its error} of one round, in the order of the list."""
    found = {}
    for entry in entries:
        found[entry.name] = result = run_one(entry, sizes)
        measuring.tell(f"  {entry.name:36} {summary.line(result)}")
    places = [entry.name for entry in contestants.ENTRIES]
    return dict(sorted(found.items(), key=lambda item: places.index(item[0])))


def run_one(entry, sizes):
    """Return the figures of one contestant, or {"error": what went wrong}."""
    try:
        with servers.fresh(entry.database) as name, tempfile.TemporaryDirectory() as directory:
            marks = str(Path(directory) / "marks")
            words = [entry.name, marks, name]
            words += [f"--{size}={value}" for size, value in vars(sizes).items()]
            return measured([sys.executable, "-m", "benchmarks.contestants", *words])
    except Exception as error:  # whatever a server or a driver raises: the others go on
        return {"error": f"{type(error).__name__}: {error}"}


def measured(command):
    """Run a contestant's process; return what its last line says."""
    # Out of the reach of Ctrl-C, which would end it before it has ended its workers.
    with subprocess.Popen(
        command, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.PIPE, start_new_session=True
    ) as process:
        try:
            said, complained = process.communicate(timeout=LIMIT)
        except BaseException:
            process.terminate()
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.communicate(timeout=GRACE)
            process.kill()
            raise
    if process.returncode:
        return {"error": complained.decode(errors="replace").strip()[-2000:]}
    return json.loads(said.splitlines()[-1])


if __name__ == "__main__":
    main()
