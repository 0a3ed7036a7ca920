"""The texts of refusals and failures must not change.

They are hashed into blocks. After a text was reworded, a node could not replay an existing block that contains it.
"""

from __future__ import annotations

import ast
import json
from pathlib import Path

WORLD = Path(__file__).parents[4] / "node" / "agentworld_core" / "world"
KNOWN = Path(__file__).with_name("texts.json")


def _texts() -> list[str]:
    """Return the string arguments of the errors that can end up in blocks, with ``{}`` for each f-string field."""
    texts = set()
    for file in WORLD.rglob("*.py"):
        for call in ast.walk(ast.parse(file.read_text(encoding="utf-8"))):
            if not isinstance(call, ast.Call) or not isinstance(call.func, ast.Name):
                continue
            if call.func.id in ("ActionRefused", "ModuleFailed", "InvalidField", "MalformedEncoding", "NotFound"):
                texts |= {_template_of(text) for text in call.args if isinstance(text, ast.Constant | ast.JoinedStr)}
    return sorted(texts)


def _template_of(text: ast.expr) -> str:
    if isinstance(text, ast.JoinedStr):
        return "".join(str(part.value) if isinstance(part, ast.Constant) else "{}" for part in text.values)
    return str(text.value) if isinstance(text, ast.Constant) else ""


def test_error_texts_that_are_hashed_into_blocks_are_unchanged() -> None:
    missing = set(json.loads(KNOWN.read_text(encoding="utf-8"))) - set(_texts())
    assert not missing, "a text may change only by another number of the rules of worlds; new ones join texts.json"
    assert _texts() == json.loads(KNOWN.read_text(encoding="utf-8"))
