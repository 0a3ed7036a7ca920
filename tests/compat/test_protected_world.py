"""A world of version 0.2.0 keeps its tokens, its WorldModule and its private rows under the current code."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from agentworld_client import keys
from agentworld_client.agent import connect
from agentworld_client.audit.verifier import Verifier
from agentworld_client.errors import GatewayError
from agentworld_client.gateway import GatewayClient
from agentworld_node.ledger.offline import DataDirSource
from agentworld_node.maintenance.check import check
from agentworld_sandbox import WasmSandbox
from tests.archives import extract
from tests.compat.conftest import RELEASE_3, run_command, started

RECORDED = json.loads((RELEASE_3 / "protected.json").read_text())
AUDITORS_TOKEN = "token-of-the-auditors-0123456789"


@pytest.fixture(scope="module")
def unpacked(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("protected")
    extract(RELEASE_3 / "protected.tar.xz", directory)
    return directory


@pytest.fixture(scope="module")
def tokens(unpacked: Path) -> dict[str, str]:
    """The generated tokens as the release handed them out, read before the current code can replace them."""
    return {path.name: path.read_text().strip() for path in (unpacked / "world/tokens").iterdir()}


@pytest.fixture(scope="module")
def gateway(unpacked: Path, tokens: dict[str, str]) -> Iterator[str]:
    with started(unpacked / "world") as url:
        yield url


async def test_data_directory_is_intact_and_replays_to_the_same_root(tmp_path):
    extract(RELEASE_3 / "protected.tar.xz", tmp_path)
    source = DataDirSource(tmp_path / "world")
    genesis = await source.genesis()
    report = await Verifier(genesis, replay=True, sandbox=WasmSandbox.with_user_cache()).verify(source)
    source.close()
    assert genesis.parameters.rules == 4
    assert (report.height, report.state_root) == (RECORDED["head"]["height"], RECORDED["head"]["state_root"])
    assert check(tmp_path / "world/nodes/vault-0/data").is_intact


def test_module_stays_active_without_another_deployment(unpacked, gateway, monkeypatch):
    monkeypatch.setenv("AGENTWORLD_DATA", str(unpacked / "world"))
    monkeypatch.setenv("AGENTWORLD_GATEWAY", gateway)
    run_command("apply", "-f", unpacked / "manifests/world.yaml", "--wait")
    status = json.loads(run_command("status", "-o", "json"))
    (module,) = status["local_world"]["modules"]
    assert (module["phase"], module["version"], module["built_by"]) == ("Active", "1.0.0", "0.2.0")


async def test_tokens_keep_their_roles_and_players_their_secrets(unpacked, tokens, gateway):
    def play(name: str):
        return connect(gateway, agent=name, key=keys.load(unpacked / f"agents/{name}.pem"), token=tokens["players"])

    for token, code in ((None, "unauthenticated"), (tokens["players"], "unauthorized")):
        async with GatewayClient(gateway, token=token) as client:
            with pytest.raises(GatewayError) as refusal:
                await client.rows("auction", "bids")
            assert refusal.value.code == code
    for token in (tokens["team"], AUDITORS_TOKEN):
        async with GatewayClient(gateway, token=token) as client:
            assert await client.rows("auction", "bids") == {"ada": 37, "bob": 15}

    for name in ("ada", "bob"):
        async with play(name) as player:
            assert (await player.view())["views"] == RECORDED[name]["views"]
    async with play("cy") as cy:
        await cy.act("auction.bid", amount=12)  # only the WorldModule's parameter allows a bid below 20
        assert (await cy.view())["views"] == {"auction": {"bids": 3, "my_bid": 12, "winner": "ada"}}
        assert [event.name async for event in cy.events(1, kind="auction.*", follow=False)] == ["auction.noted"]
