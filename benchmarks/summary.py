"""What the rounds come to: a table for the terminal, and the page and the chart in results/.

    python3 -m benchmarks.summary benchmarks/results/published.json
    python3 -m benchmarks.summary benchmarks/results/published.json --write
    python3 -m benchmarks.summary FILE --against pgqueuer@postgresql

Needs the standard library only.
"""

import argparse
import json
from pathlib import Path

from . import contestants
from .harness import chart, rounds, servers

RESULTS = Path(__file__).resolve().parent / "results"
PAGE, CHART = RESULTS / "README.md", RESULTS / "benchmarks.svg"
BEGIN = "<!-- Written by benchmarks/summary.py from here -->"
END = "<!-- to here -->"

COLUMNS = {
    "enqueue": "Enqueue (jobs/s)",
    "enqueue_many": "Bulk enqueue (jobs/s)",
    "drain": "Drain (jobs/s)",
    "p50": "Median latency (ms)",
    "p95": "p95 latency (ms)",
}
PANELS = {
    "drain": "No-op jobs drained per second (longer is better)",
    "enqueue": "Jobs enqueued per second, one commit each (longer is better)",
    "p50": "Milliseconds from commit to handler start, idle worker, median (shorter is better)",
}


def main():
    """Read results; print the table, or write the page and the chart."""
    options = parse()
    report = json.loads(options.file.read_text())
    if not options.write:
        print(text(report, options.against))
        return
    source = options.file.resolve().relative_to(RESULTS)
    PAGE.write_text(rewritten(PAGE.read_text(), markdown(report, source)))
    CHART.write_text(picture(report))


def parse():
    """Read the command line."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("file", type=Path, help="what benchmarks.run --json has written")
    parser.add_argument("--against", metavar="NAME", help="default: ours, by database")
    parser.add_argument("--write", action="store_true", help="write the page and chart in results/")
    return parser.parse_args()


def rewritten(page, block):
    """Return the page with this between the markers; raises ValueError if one is missing."""
    before, rest = page.split(BEGIN)
    _, after = rest.split(END)
    return f"{before}{BEGIN}\n\n{block}\n\n{END}{after}"


def base_of(name):
    """Return whom a contestant is compared with: django-nobroker on the same database."""
    database = contestants.named(name).database
    # It does not work on a broker: there, on the database that stands nearest.
    database = servers.POSTGRESQL if database in servers.BROKERS else database
    return f"{contestants.NOBROKER}@{database}"


def line(result):
    """Return one contestant's figures of one round, for the terminal."""
    if "error" in result:
        return "failed: " + result["error"].strip().splitlines()[-1][:200]
    return "  ".join(f"{measure} {rounds.number(result[measure])}" for measure in rounds.MEASURES)


def cell(figure, quotient=None):
    """Write a figure: its median, its least and most, and its ratio if there is one."""
    if figure is None:
        return "–"
    return f"{figure}, × {rounds.number(quotient.median)}" if quotient else str(figure)


def cells(report, name, against=None):
    """Return the cells of one contestant's row."""
    taken, base = report["rounds"], against or base_of(name)
    found = rounds.figures(taken, name)
    return [
        cell(found[measure], None if name == base else rounds.ratio(taken, name, base, measure))
        for measure in rounds.MEASURES
    ]


def text(report, against=None):
    """Return a table for the terminal."""
    failed = rounds.errors(report["rounds"])
    rows = [["", *COLUMNS.values()]]
    rows += [[name, *cells(report, name, against)] for name in rounds.names(report["rounds"])]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = [
        "  ".join(word.ljust(width) for word, width in zip(row, widths, strict=True)).rstrip()
        for row in rows
    ]
    return "\n".join([*lines, *(f"{name} failed:\n{error}" for name, error in failed.items())])


def markdown(report, source):
    """Return what stands between the markers of the page."""
    taken = rounds.names(report["rounds"])
    parts = [conditions(report, source), f"![Bar charts of throughput and latency]({CHART.name})"]
    for kind in servers.KINDS:
        names = [name for name in taken if contestants.named(name).database == kind]
        if names:
            parts += [f"## {heading(report, kind)}", table(report, names)]
    failed = rounds.errors(report["rounds"])
    if failed:
        parts.append("Failed in at least one round: " + ", ".join(f"`{n}`" for n in failed) + ".")
    return "\n\n".join(parts)


def conditions(report, source):
    """Say when, where and how much."""
    sizes, packages = report["sizes"], report["packages"]
    beside = ", ".join(f"{n} {packages[n]}" for n in ("Django", "psycopg", "mysqlclient", "uvloop"))
    said = (
        f"Measured on {report['date']}: {report['machine']}, {report['system']}, Python "
        f"{report['python']}, {beside}. Rounds: {len(report['rounds'])}; up to "
        f"{sizes['jobs']:,} jobs drained, {sizes['singles']:,} enqueued one by one, "
        f"{sizes['latencies']} timed on an idle worker. Raw results and server "
        f"settings are in [{source.name}]({source.as_posix()})."
    )
    return f"{said} {report['note']}".strip()


def heading(report, kind):
    """Return the heading of a database's table."""
    durable = ", not durable" if kind in servers.BROKERS else ""
    return report["servers"][kind] + durable


def table(report, names):
    """Return the table of the contestants on one database."""
    lines = [
        "| | " + " | ".join(COLUMNS.values()) + " | Processes × threads |",
        "|---|" + "---:|" * len(COLUMNS) + "---|",
    ]
    for name in names:
        entry = contestants.named(name)
        title = f"{entry.title} {report['packages'][entry.package]}"
        row = [title, *cells(report, name), manner(report, name)]
        lines.append("| " + " | ".join(row) + " |")
    return "\n".join(lines)


def manner(report, name):
    """Return how a contestant's worker was run."""
    known = (one.get(name, {}).get("manner") for one in report["rounds"])
    return next(filter(None, known), "")


def picture(report):
    """Return the chart: a panel for each of the measures that matter most."""
    taken = report["rounds"]
    panels = []
    for measure, title in PANELS.items():
        found = {name: rounds.figures(taken, name)[measure] for name in rounds.names(taken)}
        bars = [bar(report, name, figure) for name, figure in found.items() if figure]
        bars.sort(key=lambda one: one.value, reverse=measure in rounds.RATES)
        panels.append(chart.Panel(title, bars))
    return chart.draw(panels, f"django-nobroker and its peers, {report['date']}")


def bar(report, name, figure):
    """Return the bar of one contestant."""
    entry = contestants.named(name)
    server = report["servers"][entry.database].split()[0]
    label = f"{entry.title} ({server}{'' if entry.durable else ', not durable'})"
    return chart.Bar(
        label, figure.median, rounds.number(figure.median), entry.package == contestants.NOBROKER
    )


if __name__ == "__main__":
    main()
