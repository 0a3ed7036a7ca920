"""Extract the examples of README.md by heading, so that tests run exactly the text that a reader copies."""

from __future__ import annotations

import re
from pathlib import Path

README = Path(__file__).parents[1] / "README.md"
HEADING_OR_BLOCK = re.compile(
    r"^#+ (?P<heading>[^\n]+)$|^```(?P<language>\w*)\n(?P<code>.*?)^```$", re.MULTILINE | re.DOTALL
)


def code_block(heading: str, language: str) -> str:
    """Return the code block in this language between a heading and the next one.

    There must be exactly one, because a second block would be an example that no test runs.
    """
    blocks, current_heading = [], None
    for match in HEADING_OR_BLOCK.finditer(README.read_text(encoding="utf-8")):
        current_heading = match["heading"] or current_heading
        if (current_heading, match["language"]) == (heading, language):
            blocks.append(match["code"])
    assert len(blocks) == 1, f"README.md has {len(blocks)} {language} blocks under {heading!r}; the tests expect one"
    return blocks[0]


def transcript(heading: str) -> list[tuple[str, str]]:
    """Return each command of the console block under a heading, with the output that the README shows for it."""
    before_first_prompt, *entries = re.split(r"^\$ ", code_block(heading, "console"), flags=re.MULTILINE)
    assert not before_first_prompt, f"the console block under {heading!r} in README.md must start with a $ prompt"
    return [(command, output) for command, _, output in (entry.partition("\n") for entry in entries)]
