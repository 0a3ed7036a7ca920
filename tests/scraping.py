"""Parse metrics in the Prometheus text format."""

from __future__ import annotations


def scraped(page: str) -> tuple[dict[str, str], dict[str, float]]:
    """Return the type of each metric by name, and the value of each series by its literal name and labels."""
    types: dict[str, str] = {}
    values: dict[str, float] = {}
    for line in page.splitlines():
        if line.startswith("# TYPE "):
            _, _, name, kind = line.split()
            types[name] = kind
        elif not line.startswith("# HELP "):
            series, value = line.rsplit(" ", 1)
            values[series] = float(value)
    return types, values
