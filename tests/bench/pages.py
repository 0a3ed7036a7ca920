"""The full tables in docs/develop/benchmarks.md, and the results that users see, which are derived from them."""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterable, Iterator
from typing import NamedTuple

HEADER = "| Subject | Measurement | Result | Comparison |\n|---|---|--:|---|"
RANGE_OF_PAIRS = re.compile(r"; \d+ pairs range from [\d.]+ to [\d.]+")
PEER_FIGURE = re.compile(r" \([^()]*\)$")
EARLIER_RELEASE = re.compile(r"agent-world \d")
INTERNAL_ROW = re.compile(
    r"^\| `metering`"
    r"|\| Overhead: "
    r"|^\| `release`.* a steady "
    r"|^\| `wan`.*: (bytes sent|leader changes|failed rounds)"
    r"|^\| `wan` \| (A burst of|Single actions)"
    r"|^\| `debug`.*(data directory|archive):"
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
    """The cells of a result, and the caption of its table, which names the machine and the version."""

    caption: str
    label: str
    case: str
    value: str
    comparison: str

    @classmethod
    def parse(cls, line: str, caption: str) -> Row:
        return cls(caption, *(cell.strip() for cell in line.split("|")[1:-1]))

    @property
    def line(self) -> str:
        return f"| {self.label} | {self.case} | {self.value} | {self.comparison} |"

    @property
    def subject(self) -> str:
        return self.label.strip("`")

    @property
    def scenario(self) -> str:
        return self.case.partition(": ")[0]


def group_rows(rows: Iterable[Row], attribute: str) -> dict[str, list[Row]]:
    groups: dict[str, list[Row]] = {}
    for row in rows:
        groups.setdefault(getattr(row, attribute), []).append(row)
    return groups


def parse_tables(tables: str) -> list[Row]:
    rows, caption = [], ""
    for line in tables.splitlines():
        if line.startswith("| `"):
            rows.append(Row.parse(line, caption))
        elif line and not line.startswith("|"):
            caption = line
    return rows


def format_tables(rows: Iterable[Row]) -> str:
    """Return a table for each caption, because figures of different machines or versions cannot be compared."""
    groups = group_rows(rows, "caption").items()
    return "\n\n".join("\n".join([caption, "", HEADER, *(row.line for row in group)]) for caption, group in groups)


def select_headlines(tables: str) -> str:
    """Return the tables with their headline rows only, and without the range of each ratio."""
    return RANGE_OF_PAIRS.sub("", format_tables(row for row in parse_tables(tables) if "**" in row.value))


def select_for_users(tables: str) -> str:
    """Return each caption with a section for each subject, without internal rows, earlier releases and ranges."""
    rows = [row for row in parse_tables(tables) if not INTERNAL_ROW.search(row.line)]
    parts = []
    for caption, table in group_rows(rows, "caption").items():
        parts.append(f"### {caption.removesuffix('.')}")
        for subject, section in group_rows(table, "subject").items():
            parts += [f"#### {TITLES.get(subject, subject)}", "\n".join(_format_table(f"`{subject}`", section))]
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
