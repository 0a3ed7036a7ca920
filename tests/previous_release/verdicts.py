"""Try examples, and compare their failures with the list in breaks.toml."""

from __future__ import annotations

import re
import tomllib
import traceback
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

LIST = Path(__file__).with_name("breaks.toml")


@dataclass(frozen=True)
class Example:
    """Something that the previous release shows, and a function that raises if it no longer works.

    ``sources`` names the blocks and files that it covers. An example without an ID only prepares the next ones.
    """

    id: str | None
    sources: tuple[str, ...]
    attempt: Callable[[Any], object]


def parse_breaks(text: str) -> dict[str, str]:
    """Return the changelog heading of each listed example."""
    breaks: dict[str, str] = {}
    for heading, entry in tomllib.loads(text).items():
        match entry:
            case {"examples": [_, *_] as examples, **others} if not others:
                for example in examples:
                    if example in breaks:
                        raise ValueError(f"{LIST.name} lists {example!r} twice; keep one")
                    breaks[example] = heading
            case _:
                raise ValueError(
                    f"{LIST.name}: [{heading}] needs a list `examples` that is not empty, and no other key"
                )
    return breaks


def read_breaks() -> dict[str, str]:
    return parse_breaks(LIST.read_text(encoding="utf-8"))


def judge(examples: Iterable[Example], context: object, breaks: Mapping[str, str]) -> list[str]:
    """Try the examples in order, and describe each unlisted failure and each listed example that passes.

    A failure does not keep the later examples from running. A failed preparation does, and the list cannot excuse it.
    """
    faults = []
    for example in examples:
        try:
            example.attempt(context)
        except Exception as error:  # noqa: BLE001 - any error is the example's result
            failure = str(error) if isinstance(error, AssertionError) else traceback.format_exc(limit=-1)
            if example.id is None:
                return [*faults, f"A preparation has failed, so the later examples did not run:\n{failure}"]
            if example.id not in breaks:
                faults.append(
                    f"{example.id!r} no longer works. Repair it, or give its upgrade step in the changelog and list it "
                    f"in {LIST.name}. It is from {', '.join(example.sources)}.\n{failure}"
                )
        else:
            if example.id in breaks:
                faults.append(f"{example.id!r} works. Remove it from {LIST.name}.")
    return faults


def list_break_headings(changelog: str) -> list[str]:
    """Return the `###` headings in the first section of the changelog that has any."""
    text = re.sub(r"^```.*?^```", "", changelog, flags=re.MULTILINE | re.DOTALL)
    sections = (
        re.findall(r"^### (.+)$", section, re.MULTILINE) for section in re.split(r"^##? ", text, flags=re.MULTILINE)
    )
    return next(filter(None, sections), [])


def find_stale_entries(breaks: Mapping[str, str], ids: Collection[str], changelog: str) -> list[str]:
    """Describe each entry of the list that names no example, or no break in the changelog."""
    unknown_headings = set(breaks.values()) - set(list_break_headings(changelog))
    return [
        *(f"{LIST.name} lists {name!r}, which is not an example. Correct it." for name in breaks if name not in ids),
        *(f"The first section of CHANGELOG.md lacks `### {heading}`. Add it." for heading in sorted(unknown_headings)),
    ]
