"""Markdown formatting that the reference generators share."""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterable, Sequence


def table(header: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    """Return a Markdown table. Line breaks and vertical bars in a cell would end it, so they are replaced."""
    lines = [header, ("---",) * len(header), *rows]
    return "".join("| " + " | ".join(map(_cell, line)) + " |\n" for line in lines)


def _cell(value: object) -> str:
    return re.sub(r"(?<!\\)\|", r"\\|", " ".join(str(value).split()))


def from_docstring(docstring: str | None) -> str:
    """Convert a docstring to Markdown: literals become code spans, and indented examples become code blocks."""
    paragraphs = inspect.cleandoc(docstring or "").split("\n\n")
    return "\n\n".join(
        paragraph if paragraph.startswith("    ") else re.sub(r"::$", ":", paragraph.replace("``", "`"))
        for paragraph in paragraphs
    )


def summary(docstring: str | None) -> str:
    """Return the first paragraph of a docstring as Markdown."""
    return from_docstring(docstring).partition("\n\n")[0]
