"""``agentworld alerts`` and ``agentworld dead-letters`` against a validator, with text and JSON output."""

import asyncio
import json
import re
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner, Result

from agentworld_cli import alert_requests
from agentworld_cli.app import FAILED, app
from agentworld_cli.commands import dead_letters
from tests.unit.node.alerts.test_service import alerts, now_ms
from tests.unit.node.running import MemoryWorld, RunningNode
from tests.waiting import eventually


async def run(node: RunningNode, *words: object) -> Result:
    return await asyncio.to_thread(CliRunner().invoke, app, [*map(str, words), "--gateway", node.url])


async def answer(node: RunningNode, *words: object) -> Any:
    result = await run(node, *words, "-o", "json")
    assert result.exit_code == 0, result.output
    return json.loads(result.output)


@pytest.fixture
async def letters(alone: MemoryWorld, monkeypatch: pytest.MonkeyPatch) -> RunningNode:
    """Run a validator with three dead letters, and let the commands find its keys as they would in its pod."""
    alone.material.write_settings({"replay": {"suspend": True}})
    (node,) = await alone.start("v0")
    monkeypatch.setattr(alert_requests, "POD_KEY_DIR", Path(node.node.config.key_folder))
    found = node.node.alerts
    assert found is not None
    await found.delivery.update_queue(found.delivery.queue.accept, alerts(3), ["log"], max_waiting=0, now_ms=now_ms())
    return node


async def test_dead_letters_are_listed_shown_replayed_and_dropped(letters, text_snapshot):
    first, second, third = [letter["number"] for letter in await answer(letters, "dead-letters", "list")]
    shown = (await run(letters, "dead-letters", "list")).output
    assert re.split(r"\s{2,}", shown.splitlines()[-1].strip())[-1] == text_snapshot
    assert "code_2" in shown
    assert (await answer(letters, "dead-letters", "show", first))["alert"]["code"] == "code_0"
    assert "code_0" in (await run(letters, "dead-letters", "show", first)).output
    assert await answer(letters, "dead-letters", "replay", first) == {"replayed": 1}
    service = letters.node.alerts
    assert service is not None
    await eventually(lambda: service.counters.delivered == 1)
    gone = await run(letters, "dead-letters", "show", first)
    assert (gone.exit_code, "not_found" in gone.output) == (FAILED, True)
    assert gone.output == text_snapshot
    assert await answer(letters, "dead-letters", "drop", second) == {"dropped": 1}
    assert (await run(letters, "dead-letters", "drop")).output == text_snapshot
    replayed = (await run(letters, "dead-letters", "replay")).output
    assert re.findall(r"\d+", replayed) == ["1"]
    assert replayed == text_snapshot
    await eventually(lambda: service.counters.delivered == 2)
    assert await answer(letters, "dead-letters", "drop", "--all") == {"dropped": 0}
    assert (await run(letters, "dead-letters", "list")).output == text_snapshot
    assert third > second


async def test_dead_letters_are_paginated_and_can_be_dropped_by_sink(letters, monkeypatch, text_snapshot):
    monkeypatch.setattr("agentworld_client.gateway._PAGE_ITEMS", 2)
    monkeypatch.setattr(dead_letters, "MAX_LETTERS_PER_COMMAND", 2)
    cut = await run(letters, "dead-letters", "list", "--count", 1, "-o", "json")
    (first,) = json.loads(cut.stdout)
    assert all(token in cut.stderr for token in ("1 of 3", "v0", f"`--after {first['number']}`"))
    assert cut.stderr == text_snapshot
    others = await run(letters, "dead-letters", "list", "--after", first["number"], "-o", "json")
    assert ([letter["alert"]["code"] for letter in json.loads(others.stdout)], others.stderr) == (
        ["code_1", "code_2"],
        "",
    )
    found = letters.node.alerts
    assert found is not None
    await found.delivery.update_queue(found.delivery.queue.accept, alerts(1), ["gone"], max_waiting=0, now_ms=now_ms())
    assert await answer(letters, "dead-letters", "drop", "--sink", "log") == {"dropped": 3}
    assert await answer(letters, "dead-letters", "drop", "--sink", "log") == {"dropped": 0}
    assert [letter["sink"] for letter in await answer(letters, "dead-letters", "list")] == ["gone"]


async def test_alerts_are_counted_and_sinks_tested(letters, monkeypatch, text_snapshot):
    (said,) = await answer(letters, "alerts", "list")
    assert (said["node_id"], said["accepted"], said["dead"]) == ("v0", 3, 3)
    assert "v0" in (await run(letters, "alerts", "list")).output
    assert await answer(letters, "alerts", "test") == [{"name": "log", "error": ""}]
    assert (await run(letters, "alerts", "test")).output.split() == text_snapshot
    monkeypatch.setattr(alert_requests, "POD_KEY_DIR", Path("none"))
    refused = await run(letters, "alerts", "test")
    assert (refused.exit_code, "v0" in refused.output) == (FAILED, True)
    assert refused.output == text_snapshot
    key = Path(letters.node.config.key_folder) / "g1.pem"
    assert (await run(letters, "alerts", "test", "--key", key)).exit_code == 0


async def test_alerts_list_on_a_gateway_suggests_a_validator(alone, text_snapshot):
    await alone.start("v0")
    (gateway,) = await alone.start("g0")
    result = await run(gateway, "alerts", "list")
    assert (result.exit_code, "v0" in result.output) == (FAILED, True)
    assert result.output == text_snapshot
