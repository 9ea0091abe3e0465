"""Measure each feature through each interface, at a usual size and at ten times that.

python3 -m benchmarks.features
python3 -m benchmarks.features --database sqlite --only retry --only "run a chain" --size 500

Ends with exit code 1 if a case hasn't done its work.
"""

import gc
import sys
import tempfile
from collections import defaultdict
from functools import partial
from pathlib import Path

from . import admin
from .harness import environment, measuring, rounds, servers

# The size of a first, unmeasured run, which imports modules and compiles templates.
WARM_UP = 5
GROWTH = 10


def main():
    """Print the table."""
    options = parse()
    environment.enter(options)
    with servers.fresh(options.database) as name:
        admin.set_up(options.database, name, settings="benchmarks.shop.settings")
        try:
            costs = measure_all(options, partial(servers.analyze, options.database, name))
        finally:
            admin.close()
    print(f"{servers.version(options.database)}\n\n{table(costs)}")


def parse():
    """Read the command line."""
    parser = environment.parser(__doc__)
    kinds = (servers.POSTGRESQL, servers.MYSQL, servers.SQLITE)
    parser.add_argument("--database", choices=kinds, default=servers.POSTGRESQL)
    parser.add_argument("--only", action="append", help="part of a feature's name; may be repeated")
    parser.add_argument(
        "--size",
        type=environment.positive,
        default=100,
        help="the usual number of items; work that is done one by one gets a tenth",
    )
    return parser.parse_args()


def table(costs):
    """Return a table of {(feature, interface): {size: cost for each item}}, with two sizes each."""
    lines = [
        "| Feature | Interface | Items | Process (µs) | Server (µs) | Statements | Ratio |",
        "|---|---|" + "---:|" * 5,
    ]
    for names, by_size in costs.items():
        usual, large = by_size.values()
        pairs = (
            [f"{size:,}" for size in by_size],
            [rounds.number(cost.process) for cost in (usual, large)],
            [rounds.number(cost.server or None) for cost in (usual, large)],
            [f"{cost.statements:.3g}" for cost in (usual, large)],
        )
        ratio = (large.process + large.server) / (usual.process + usual.server)
        lines.append(f"| {' | '.join([*names, *map(' / '.join, pairs)])} | {ratio:.2f} |")
    return "\n".join(lines)


def measure_all(options, analyze):
    """Return the costs of the chosen features."""
    from django.core.management import call_command

    from .shop.cases import FEATURES
    from .shop.meter import Meter

    chosen = [one for one in FEATURES if any(part in one.name for part in options.only or [""])]
    if not chosen:
        sys.exit(f"The features are: {'; '.join(one.name for one in FEATURES)}.")
    meter, groups = Meter(), defaultdict(list)
    costs = {(one.name, interface): {} for one in chosen for interface in one.ways}
    for one in chosen:
        groups[one.fill, max(WARM_UP, options.size // one.divisor)].append(one)
    call_command("migrate", verbosity=0)
    # Keeps the collection before each case short.
    gc.freeze()
    for (_, usual), features in groups.items():
        measuring.tell("; ".join(one.name for one in features))
        measure(features, WARM_UP, meter, analyze=lambda tables: None)
        for size in (usual, GROWTH * usual):
            for names, cost in measure(features, size, meter, analyze).items():
                costs[names][size] = cost
    return costs


def measure(features, size, meter, analyze):
    """Return the cost of each case at one size, for features that begin with the same scene."""
    from .shop import tables
    from .shop.scenes import Scene

    costs = {}
    cases = [(feature, *way) for feature in features for way in feature.ways.items()]
    with tempfile.TemporaryDirectory() as folder:
        tables.restore({})
        scene = Scene(size, Path(folder))
        features[0].fill(scene)
        rows, is_changed = tables.saved(), True
        for feature, interface, work in cases:
            if is_changed:
                tables.restore(rows)
                analyze(tables.COLUMNS)
            # Otherwise, a case may pay for the garbage of earlier ones.
            gc.collect()
            output, costs[feature.name, interface] = meter.measure(partial(work, scene), size)
            if not feature.check(scene, output):
                sys.exit(f"{feature.name} ({interface}) didn't do its work on {size} items.")
            is_changed = not feature.only_reads
    return costs


if __name__ == "__main__":
    main()
