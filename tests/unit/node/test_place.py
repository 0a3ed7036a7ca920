"""Tests that a node in a restored pod waits for settings of its own."""

import asyncio
import base64
import json
import signal
from pathlib import Path

import pytest

from agentworld_core.errors import InvalidField
from agentworld_core.planning.node_config import NodeConfig, NodeSettings, Place
from agentworld_node import place
from agentworld_node.storage.startup_progress import StartupProgress

pytestmark = [pytest.mark.quick, pytest.mark.real_time]


def write_files(folder: Path, *, account: str, listed: str) -> NodeConfig:
    claims = json.dumps({"kubernetes.io": {"serviceaccount": {"uid": account}}}).encode()
    (folder / "token").write_bytes(b"e30.%b.c2ln" % base64.urlsafe_b64encode(claims).rstrip(b"="))
    settings = NodeSettings(place=Place(token_file=str(folder / "token"), accounts=(listed,)))
    (folder / "settings.json").write_text(json.dumps(settings.to_dict()))
    return NodeConfig(world_id="w", node_id="w-0", peers_file=str(folder / "peers.json"))


@pytest.mark.parametrize("is_adopted", [True, False])
async def test_copy_waits_until_it_is_adopted_or_terminated(tmp_path, monkeypatch, is_adopted):
    monkeypatch.setattr(place, "POLL_SECONDS", 0.001)
    config, progress = write_files(tmp_path, account="copy", listed="original"), StartupProgress()
    waiting = asyncio.create_task(place.wait_for_own_settings(config, progress))
    await asyncio.sleep(0)
    assert progress.description == place.WAITING
    if is_adopted:
        write_files(tmp_path, account="copy", listed="copy")
    else:
        signal.raise_signal(signal.SIGTERM)
    assert await waiting == is_adopted


async def test_pod_with_a_damaged_or_missing_token_does_not_start(tmp_path):
    config = write_files(tmp_path, account="copy", listed="original")
    (tmp_path / "token").write_text("damaged")
    with pytest.raises(InvalidField, match="ServiceAccount token"):
        await place.wait_for_own_settings(config, StartupProgress())
    (tmp_path / "token").unlink()
    with pytest.raises(InvalidField, match="ServiceAccount token"):
        await place.wait_for_own_settings(config, StartupProgress())
