"""Extract the examples of README.md and the manual by heading, so that tests run the text that a reader copies."""

from __future__ import annotations

import re
import textwrap
from pathlib import Path

ROOT = Path(__file__).parents[1]
README = ROOT / "README.md"
HEADING_OR_BLOCK = re.compile(
    r"^#+ (?P<heading>[^\n]+)$|^(?P<indent> *)```(?P<language>\w*)\n(?P<code>.*?)^(?P=indent)```$",
    re.MULTILINE | re.DOTALL,
)


def all_blocks(page: str) -> list[tuple[str, str, str]]:
    """Return the heading, language and code of each block of a page, which is a path relative to the checkout."""
    blocks, heading = [], ""
    for match in HEADING_OR_BLOCK.finditer((ROOT / page).read_text(encoding="utf-8")):
        if match["heading"]:
            heading = match["heading"]
        else:
            blocks.append((heading, match["language"], textwrap.dedent(match["code"])))
    return blocks


def code_blocks(heading: str, language: str, *, page: str = "README.md") -> list[str]:
    """Return the code blocks in this language between a heading and the next one. There must be at least one."""
    blocks = [code for *place, code in all_blocks(page) if place == [heading, language]]
    assert blocks, f"{page} has no {language} block under {heading!r}"
    return blocks


def code_block(heading: str, language: str, *, page: str = "README.md") -> str:
    """Return the code block in this language between a heading and the next one.

    There must be exactly one, because a second block would be an example that no test runs.
    """
    blocks = code_blocks(heading, language, page=page)
    assert len(blocks) == 1, f"{page} has {len(blocks)} {language} blocks under {heading!r}; the tests expect one"
    return blocks[0]


def transcript(heading: str, *, page: str = "README.md") -> list[tuple[str, str]]:
    """Return each command of the console block under a heading, with the output that the page shows for it."""
    before_first_prompt, *entries = re.split(r"^\$ ", code_block(heading, "console", page=page), flags=re.MULTILINE)
    assert not before_first_prompt, f"the console block under {heading!r} in {page} must start with a $ prompt"
    return [(command, output) for command, _, output in (entry.partition("\n") for entry in entries)]
