"""The results that users see, which are derived from the full table in docs/develop/benchmarks.md."""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterable, Iterator
from typing import NamedTuple

RANGE_OF_PAIRS = re.compile(r"; \d+ pairs range from [\d.]+ to [\d.]+")
PEER_FIGURE = re.compile(r" \([^()]*\)$")
EARLIER_RELEASE = re.compile(r"agent-world \d")
INTERNAL_ROW = re.compile(
    r"^\| `metering`"
    r"|\| Overhead: "
    r"|^\| `release`.* a steady "
    r"|^\| `wan`.*: (bytes sent|leader changes|failed rounds)"
    r"|^\| `fleet`.*( 20 living Worlds|lost Leases|oldest height)"
    r"|^\| `backup`.*: ([A-Z]+ requests|requests of the hourly scans|first start|CPU used)"
)
"""Rows that check the benchmark or our implementation, and help no user to choose or size anything."""
TITLES = {
    "town": "Python rules",
    "memory": "Memory",
    "cometbft": "Consensus",
    "wan": "Wide-area networks",
    "release": "Python agents",
    "latency": "Latency",
    "greedy": "Greedy players",
    "tls": "TLS",
    "beats": "Idle worlds",
    "failover": "Failover",
    "join": "New nodes",
    "backup": "Backups",
    "debug": "Debugging",
    "age": "Old worlds",
    "mesa": "Fast mode",
    "study": "Studies",
    "fleet": "The operator",
}


class Row(NamedTuple):
    label: str
    case: str
    value: str
    comparison: str


def select_headlines(table: str) -> str:
    """Return the table with its headline rows only, and without the range of each ratio."""
    lines = [line for line in table.splitlines() if not line.startswith("| `") or "**" in line]
    return RANGE_OF_PAIRS.sub("", "\n".join(lines))


def select_for_users(table: str) -> str:
    """Return the caption and a section for each subject, without internal rows, earlier releases and ranges."""
    rows = [
        Row(*(cell.strip() for cell in line.split("|")[1:-1]))
        for line in table.splitlines()
        if line.startswith("| `") and not INTERNAL_ROW.search(line)
    ]
    parts = [table.partition("\n\n")[0]]
    for subject, section in itertools.groupby((row for row in rows if row.value), lambda row: row.label.split("`")[1]):
        parts.append(f"### {TITLES.get(subject, subject)}")
        for label, group in itertools.groupby(section, lambda row: row.label):
            parts.append("\n".join(_format_table(label, group)))
    return "\n\n".join(parts)


def _format_table(label: str, rows: Iterable[Row]) -> Iterator[str]:
    """Yield the lines of a table that names each scenario once, and has no empty column."""
    lines, previous = [], ""
    for row in rows:
        scenario, _, figure = row.case.partition(": ")
        lines.append(["" if scenario == previous else scenario, figure, row.value, _shorten_comparison(row)])
        previous = scenario
    is_used = [any(column) for column in zip(*lines, strict=True)]
    yield f"| {' | '.join(itertools.compress([label, 'Measurement', 'Result', 'Comparison'], is_used))} |"
    yield f"|{'|'.join(itertools.compress(['---', '---', '--:', '---'], is_used))}|"
    for cells in lines:
        yield f"| {' | '.join(itertools.compress(cells, is_used))} |"


def _shorten_comparison(row: Row) -> str:
    if EARLIER_RELEASE.search(row.comparison):
        return ""
    ratio = PEER_FIGURE.sub("", RANGE_OF_PAIRS.sub("", row.comparison))
    return re.sub(r" times the [\w ]+? of ", "\N{MULTIPLICATION SIGN} that of ", ratio, count=1)
