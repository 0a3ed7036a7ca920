"""``dev`` replays a block only if a rule may have printed, and says when it leaves out prints."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest

from agentworld_cli.dev import prints
from agentworld_cli.dev.prints import LINES_PER_INTERVAL, MAX_WAITING_BLOCKS, RulePrints
from agentworld_cli.formats import Output
from agentworld_supervisor.module_files import ModuleFile

pytestmark = pytest.mark.quick


FILE = Path("lake.py")
LOUD = ModuleFile(b"", {"wasm_hash": "loud"}, "import log", {"log": b"say = print"})
SILENT = ModuleFile(b"", {"wasm_hash": "silent"}, "# print('hi')")


def create_prints(*calls: dict[str, Any]) -> tuple[RulePrints, AsyncMock]:
    worker = AsyncMock()
    worker.request.return_value = {"calls": calls, "skipped": ""}
    shown = RulePrints(worker, Output.table)
    shown.expect(FILE, LOUD)
    return shown, worker


async def commit(shown: RulePrints, *heights: int) -> None:
    for height in heights:
        shown.add_block({"height": height, "actions": 1, "events": []}, quiet=False)
    await shown.show_next(everything=False, quiet=False)


def replayed(worker: AsyncMock) -> list[tuple[int, list[str]]]:
    return [(call.args[0], list(call.args[1])) for call in worker.request.await_args_list]


async def test_the_replay_stops_with_the_last_version_that_prints():
    shown, worker = create_prints()
    shown.expect(FILE, SILENT)
    shown.retire_others(FILE, SILENT, height=5)
    await commit(shown, 5)
    await commit(shown, 6)
    assert replayed(worker) == [(5, ["loud"])]
    worker.stop.assert_awaited_once()


async def test_a_backlog_is_skipped_with_a_notice(capsys):
    shown, worker = create_prints()
    await commit(shown, *range(1, MAX_WAITING_BLOCKS + 2))
    assert replayed(worker) == [(MAX_WAITING_BLOCKS + 1, ["loud"])]
    assert f"skipping prints of blocks 1 to {MAX_WAITING_BLOCKS}" in capsys.readouterr().out


async def test_a_replay_that_dies_is_tried_again_only_after_a_save(capsys):
    shown, worker = create_prints()
    worker.request.return_value = None
    await commit(shown, 1)
    await commit(shown, 2)
    assert capsys.readouterr().out.count("until the next save") == 1
    shown.expect(FILE, ModuleFile(b"", {"wasm_hash": "fixed"}, "print()"))
    await commit(shown, 3)
    assert replayed(worker) == [(1, ["loud"]), (3, ["fixed"])]


async def test_a_flood_is_throttled_without_hiding_a_failure(capsys, monkeypatch):
    monkeypatch.setattr(prints, "time", SimpleNamespace(monotonic=lambda: 0))
    call = {"action_id": "a", "actor": "ada", "kind": "lake.fish", "notes": []}
    shown, _ = create_prints(
        {**call, "failed": False, "lines": ["flood"] * 200}, {**call, "failed": True, "lines": ["[red]clue\x1b[2J"]}
    )
    await commit(shown, 1)
    text = capsys.readouterr().out
    assert [text.count(part) for part in ("flood", "--all", "[red]clue", "\x1b")] == [LINES_PER_INTERVAL, 1, 1, 0]
