"""Format the tables at the end of the ``--help`` output of test tools."""

from __future__ import annotations

from collections.abc import Mapping


def listed(tables: Mapping[str, Mapping[str, str]]) -> str:
    """Format each table as a heading followed by one line per name and description."""
    return "\n\n".join(
        "\n".join([f"{heading}:", *(f"  {name:<22}{meaning}" for name, meaning in rows.items())])
        for heading, rows in tables.items()
    )
