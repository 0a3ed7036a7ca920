"""The tables of results. performance.md has the rows for users, and the README repeats the bold ones."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

HEADER = "| Subject | Measurement | Result | Comparison |\n|---|---|--:|---|"
RANGE_OF_PAIRS = re.compile(r"; \d+ pairs range from [\d.]+ to [\d.]+")
EARLIER_RELEASE = re.compile(r"agent-world \d")
USER_ROWS = {
    "town": r"1 validator.*: (CPU|disk per action)$",
    "memory": r"memory after",
    "cometbft": r"WebSockets, against bursts: highest rate",
    "wan": r"^4 validators, 80 ms: p50 latency.*with a lease",
    "release": r"call `act`$",
    "beats": r"CPU|disk",
    "failover": r"median",
    "backup": r"price|time to restore",
    "age": r"time of `verify --replay`",
    "mesa": r"^Boltzmann.*, 1,000 agents",
    "fleet": r"500 living Worlds: CPU$",
}
"""Besides the headline rows, the cases of each subject that help a user to choose or size the product."""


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
    def is_headline(self) -> bool:
        return "**" in self.value

    @property
    def is_for_users(self) -> bool:
        return self.is_headline or (self.subject in USER_ROWS and bool(re.search(USER_ROWS[self.subject], self.case)))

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
    return RANGE_OF_PAIRS.sub("", format_tables(row for row in parse_tables(tables) if row.is_headline))


def without_earlier_releases(rows: Sequence[Row]) -> Iterator[Row]:
    """Drop the comparisons with our own releases, which only the benchmark's output has. Each figure stays once."""
    compared = {row.case for row in rows if not EARLIER_RELEASE.search(row.comparison)}
    for row in rows:
        if not EARLIER_RELEASE.search(row.comparison):
            yield row
        elif row.case not in compared:
            yield row._replace(comparison="")
