"""The worlds from 0.3.0 on keep their values, agent keys, bans, tickets and backup under the current code."""

import json
import re
import shutil
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from agentworld_cli.run_description import read_parameters
from agentworld_client import keys
from agentworld_client.agent import connect
from agentworld_client.audit.verifier import Verifier
from agentworld_client.gateway import GatewayClient
from agentworld_core.errors import AgentWorldError
from agentworld_node.ledger.offline import DataDirSource
from agentworld_node.maintenance.check import check
from agentworld_sandbox import WasmSandbox
from agentworld_supervisor.ports import free_port
from tests.archives import extract
from tests.compat.conftest import RELEASE_4, RELEASE_5, RELEASE_6, RELEASE_7, RELEASE_8, run_command, since, started
from tests.compat.test_search_index import check_answers
from tests.history_questions import read_everything
from tests.integration.buckets import SECRET, serving

PROTOCOL_VERSIONS = {RELEASE_4: 5, RELEASE_5: 6, RELEASE_6: 7, RELEASE_7: 7, RELEASE_8: 8}
ADDED_BY_THE_COMMAND = {
    *("engine", "genesis_pinned", "state_root_pinned", "whole_history"),
    *("seed", "seed_inherited", "origin", "initial_rows"),
}
"""The keys of ``verify -o json`` that describe the machine, or that the verifier's own report lacks."""


@pytest.fixture(params=PROTOCOL_VERSIONS, ids=lambda directory: directory.name)
def recording(request: pytest.FixtureRequest) -> Path:
    return request.param


@pytest.fixture
def recorded(recording: Path) -> dict[str, Any]:
    """Return the output of the release's ``verify --replay``."""
    return json.loads((recording / "tickets.json").read_text())


@pytest.fixture
def unpacked(recording: Path, tmp_path: Path) -> Path:
    extract(recording / "tickets.tar.xz", tmp_path)
    return tmp_path


def read_keys(world: Path) -> list[bytes]:
    return [keys.load(world / f"keys/{name}/g1.pem").public_key for name in ("pond-0", "pond-governance")]


async def check_tuples_order_and_clock(team: GatewayClient) -> None:
    boats = (await team.module_state("pond"))["boats"]
    assert [(name, type(entry)) for name, entry in boats.items()] == [("zeelandia", tuple), ("ark", tuple)]
    assert repr((await team.rows("pond", "berths"))["ark"]) == "{'position': (3, 4), 'by': 'bob'}"
    batches = [bundle.batch for bundle in await team.blocks(1)]
    assert max(batch.stopped_ms for batch in batches) >= 15_000, "the recording must have an outage"


async def test_data_directory_is_intact_and_replays_with_the_same_report(recording, recorded, unpacked):
    source = DataDirSource(unpacked / "world")
    genesis = await source.genesis()
    verifier = Verifier(genesis, replay=True, sandbox=WasmSandbox.with_user_cache(), read_parameters=read_parameters)
    report = await verifier.verify(source)
    source.close()
    assert genesis.parameters.rules == PROTOCOL_VERSIONS[recording]
    expected = {key: value for key, value in recorded.items() if key not in ADDED_BY_THE_COMMAND}
    replayed = json.loads(json.dumps(report.as_dict()))
    assert {key: replayed[key] for key in expected} == expected
    assert check(unpacked / "world/nodes/pond-0/data").is_intact


async def test_restarted_world_has_its_history_and_accepts_tickets_but_not_old_keys_or_banned_agents(
    recording, recorded, unpacked
):
    team_token = (unpacked / "world/tokens/team").read_text().strip()
    history = None
    if recording not in (RELEASE_4, RELEASE_5, RELEASE_6):  # the later releases have stored an index
        with closing(DataDirSource(unpacked / "world")) as source:
            history = await read_everything(source)

    async def fish(name: str, key: str) -> None:
        ticket = (unpacked / f"agents/{name}.ticket").read_text()
        async with connect(gateway, agent=name, key=keys.load(unpacked / f"agents/{key}.pem"), token=ticket) as player:
            await player.act("pond.fish", share=0.5)

    with started(unpacked / "world") as gateway:
        async with GatewayClient(gateway, token=team_token) as team:
            assert (await team.block(recorded["height"])).block.state_root == recorded["state_root"]
            if history is not None:
                await check_answers(team, history)
            stock, catches = 100.0, dict.fromkeys(("ada", "bob", "cy"), 0.0)
            for name, share in (("ada", 0.1), ("bob", 0.1), ("cy", 0.1), ("ada", 1 / 3), ("bob", 1e-7)):
                catches[name] += stock * share
                stock -= stock * share
            assert await team.rows("pond", "catches") == catches

            for name, key, reason in (
                ("ada", "ada-first", "wrong_key"),
                ("bob", "bob-first", "wrong_key"),
                ("cy", "cy", "agent_banned"),
            ):
                with pytest.raises(AgentWorldError) as refusal:
                    await fish(name, key)
                assert refusal.value.reason == reason
            if recording != RELEASE_4:
                with pytest.raises(AgentWorldError, match=r"the ticket is revoked(?!, incomplete)"):
                    await fish("dan", "ada-first")
            for name in ("ada", "bob"):
                await fish(name, name)
                stock /= 2
                catches[name] += stock
            assert await team.rows("pond", "catches") == catches
            if PROTOCOL_VERSIONS[recording] >= 8:
                await check_tuples_order_and_clock(team)


def test_bucket_is_verified_and_restored_with_the_keys(recorded, unpacked):
    port, manifests, restored = free_port(), unpacked / "manifests", unpacked / "restored"
    credentials = unpacked / "credentials.json"
    credentials.write_text(json.dumps(SECRET))
    with serving(unpacked, port):
        output = run_command(
            *("restore", f"http://127.0.0.1:{port}/worlds/pond", "-f", credentials, "--data", restored, "-o", "json"),
            *("--identity", manifests / "identity.txt", "--genesis-hash", recorded["genesis_hash"]),
        )
    report = json.loads(output)
    assert [report[name] for name in ("height", "state_root", "replayed")] == [
        recorded[name] for name in ("height", "state_root", "replayed")
    ]
    assert check(restored / "nodes/pond-0/data").is_intact
    assert read_keys(restored) == read_keys(unpacked / "world")


@pytest.mark.parametrize("recording", since(RELEASE_5))
async def test_pruned_blocks_are_served_from_the_bucket(recorded, unpacked):
    port, world, manifest = free_port(), unpacked / "world", unpacked / "manifests/pruning.yaml"
    data = world / "nodes/pond-0/data"
    source = DataDirSource(data)
    early = await source.block(5)
    source.close()
    shutil.rmtree(data)
    (unpacked / "pruned").rename(data)
    assert check(data).is_intact
    manifest.write_text(re.sub(r"127\.0\.0\.1:\d+", f"127.0.0.1:{port}", manifest.read_text()))

    with serving(unpacked, port), started(world, "-f", manifest) as gateway:
        async with GatewayClient(gateway, token=(world / "tokens/team").read_text().strip()) as team:
            assert (await team.status())["first_height"] > 5
            assert await team.blob(early.block.journal_ref)  # needs the hash index
            assert (await team.block(5)).block == early.block
            assert (await team.block(recorded["height"])).block.state_root == recorded["state_root"]
