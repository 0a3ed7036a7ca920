from __future__ import annotations

import io

import pytest
from rich.console import Console

from agentworld_cli import output


def test_values_are_not_wrapped_or_truncated_in_a_narrow_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    written = io.StringIO()
    narrow = Console(file=written, width=20, soft_wrap=True, force_terminal=True, color_system=None)
    monkeypatch.setattr(output, "console", narrow)
    output.print_pairs("World", [("genesis", "a" * 64)])
    output.print_rows(["Action", "Outcome"], [["b" * 64, "[red] is no markup"], ["c", None]])
    assert written.getvalue().splitlines() == [
        "World",
        "genesis  " + "a" * 64,
        "Action" + " " * 60 + "Outcome",
        "b" * 64 + "  [red] is no markup",
        "c" + " " * 65 + "-",
    ]


@pytest.mark.slow
def test_long_cell_does_not_widen_its_column() -> None:
    rows = output.rows_text(["Key", "What", "Height"], [["a", "x" * 400, 1], ["b", "moved", 2]]).plain.splitlines()
    assert rows == ["Key  What   Height", f"a    {'x' * 400}  1", "b    moved  2"]
