"""Snapshots of messages, so that a test does not need an edit when a message is reworded.

A test asserts the code or reason of a message, and the names and numbers in it. It compares the whole text with a
snapshot in the ``__snapshots__`` directory next to the test:

    assert error.code == "not_found" and "aurora-2" in error.message
    assert str(error) == text_snapshot

``make snapshots`` regenerates the snapshots. Texts that are hashed into blocks must never change, so they have a check
of their own that cannot be regenerated: tests/unit/core/world/test_texts.py.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from syrupy.assertion import SnapshotAssertion

ROOT = Path(__file__).parents[1]

# Values that differ between runs, each with its placeholder. A test that depends on one asserts it directly.
VOLATILE_VALUES = (
    (re.compile(r"\d{4}-\d\d-\d\d[T ]\d\d:\d\d(:\d\d)?(\.\d+)?(Z|\+00:00| UTC)?"), "<time>"),
    (re.compile(r"\b[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}\b"), "<uid>"),
    (re.compile(r"\b([0-9a-f]{12,}|(?=\d*[a-f])[0-9a-f]{8,}|[0-9a-f]{8,}(?=…))\b"), "<hex>"),
    (re.compile(r"\b[0-9a-f]{2}/<hex>"), "<object name>"),
    (re.compile(r"\b12D3Koo\w+"), "<peer id>"),
    (re.compile(r"(?<=[:/])[1-6]\d{4}\b"), "<port>"),
)


def _create_normalizer(temporary_directory: Path) -> Callable[..., Any]:
    """Return a syrupy matcher that replaces paths and volatile values in every string with placeholders."""
    test_directory = re.compile(re.escape(str(temporary_directory)) + r"/[^/\s'\":,;]+")

    def normalize(data: Any, **_context: Any) -> Any:
        if not isinstance(data, str):
            return data
        text = test_directory.sub("<tmp>", data).replace(str(ROOT), "<checkout>")
        for pattern, placeholder in VOLATILE_VALUES:
            text = pattern.sub(placeholder, text)
        return text

    return normalize


@pytest.fixture
def text_snapshot(snapshot: SnapshotAssertion, tmp_path_factory: pytest.TempPathFactory) -> SnapshotAssertion:
    """Compare a message, or a list or dict of messages, with its stored snapshot."""
    return snapshot.with_defaults(matcher=_create_normalizer(tmp_path_factory.getbasetemp()))
