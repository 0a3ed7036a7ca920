"""A local world under ``agentworld up``, with real processes: starting, stopping, and applying manifests."""

import asyncio
import json
import re
import socket
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml

from agentworld_client.gateway import GatewayClient
from agentworld_client.keys import generate, save
from agentworld_client.submit import Agent
from agentworld_supervisor.lockfile import is_running
from agentworld_supervisor.ports import LOOPBACK
from agentworld_supervisor.processes import start_time
from agentworld_supervisor.status import WorldState
from tests.integration.worlds import (
    LocalWorld,
    agents,
    key,
    moves,
    output_of,
    registrations,
    resource,
    run_cli,
    verify,
    world,
)
from tests.waiting import until

# With a long lease, the leader changes only by a transfer, and never because the machine is busy.
STEADY = {
    "gateway": {"replicas": 0},
    "sequencer": {"leaseDuration": "120s", "renewDeadline": "90s", "retryPeriod": "500ms"},
}


def generations(state: WorldState, name: str) -> list[tuple[int, str]]:
    found = next(item for item in state.keys if item.name == name)
    return [(generation["generation"], generation["state"]) for generation in found.generations]


def key_id(state: WorldState, name: str) -> str:
    return next(item.active_key_id for item in state.keys if item.name == name)


def pids(state: WorldState) -> dict[str, int | None]:
    return {node.node_id: node.pid for node in state.nodes}


@pytest.mark.quick
async def test_key_rotates_under_load_and_the_ledger_verifies(tmp_path):
    signing = key("aurora-0-signing", rotation={"overlap": "1s"})
    async with LocalWorld(tmp_path, world(4), signing) as local:
        before = await local.up()
        actors = agents(4)
        async with local.client("aurora-gateway-0") as client:
            first = await client.submit(registrations(actors), wait=True)
            flowing = asyncio.create_task(flow(client, actors))
            output = await local.apply(world(4), key("aurora-0-signing", rotation={"overlap": "1s"}, generation=2))
            after = await local.when(
                lambda state: generations(state, "aurora-0-signing") == [(1, "Retired"), (2, "Active")],
                "the old key is retired",
            )
            receipts = first + await flowing
            head = await local.same_head([*local.validators(), "aurora-gateway-0"])
            report = await verify(client.url, "--genesis-hash", before.genesis_hash)

        assert output == ["world/aurora unchanged", "membershipkey/aurora-0-signing configured"]
        assert all(receipt["status"] == "committed" and receipt["ok"] for receipt in receipts)
        assert after.epoch == before.epoch + 2, "one epoch trusts the new key, one drops the old"
        assert pids(after) == pids(before), "no process is restarted by a rotation"
        assert key_id(after, "aurora-0-signing") != key_id(before, "aurora-0-signing")
        assert report["height"] >= max(receipt["height"] for receipt in receipts)
        assert (report["height"], report["state_root"]) == (head["height"], head["state_root"])


async def flow(client: Any, actors: list[Any]) -> list[dict[str, Any]]:
    """Submit ten small batches in sequence, and return their receipts."""
    receipts: list[dict[str, Any]] = []
    for _ in range(10):
        receipts += await client.submit(moves(actors, 8), wait=True)
    return receipts


async def check_membership_changes(local: LocalWorld, client: GatewayClient) -> None:
    """Add a fifth validator, revoke the key of another one, and remove the fifth again."""
    await local.apply(world(5, **STEADY))
    joined = await local.settled()
    assert [node.phase for node in joined.nodes] == ["Voting"] * 5
    assert joined.members == 5

    lost = key_id(joined, "aurora-1")
    await local.apply(key("aurora-1", validator="aurora-1", revoked=[{"keyId": lost, "reason": "lost"}]))
    revoked = await local.settled()
    assert generations(revoked, "aurora-1") == [(1, "Revoked"), (2, "Active")], "it is replaced at once"
    assert [(item.key_id, item.applied_by, item.pending_nodes) for item in revoked.revocations] == [(lost, 5, ())]

    async def lists_it() -> bool:
        return [item.key_id for item in (await client.directory()).revoked] == [lost]

    await until(lists_it, "the directory of this node lists the revoked key")

    await local.apply(world(4, **STEADY))
    four = [f"aurora-{n}" for n in range(4)]
    await local.when(lambda state: state.settled and list(pids(state)) == four, "the fifth has left")

    async def four_members() -> bool:
        return [member.member_id for member in (await client.directory()).members] == local.validators()

    await until(four_members, "the directory of this node has four members")
    assert "aurora-4" not in local.note_processes()


async def check_suspensions(local: LocalWorld, client: GatewayClient, actors: list[Agent]) -> None:
    """Suspending one of four validators keeps the quorum, and two lose it."""

    def suspended(number: int, suspend: bool) -> dict[str, Any]:
        return resource("Validator", f"aurora-{number}", world="aurora", suspend=suspend)

    await local.apply(suspended(3, True))
    await local.when(lambda state: state.voting == 3, "one stands still")
    receipts = await client.submit(moves(actors, 4), wait=True)
    assert [(receipt["status"], receipt["ok"]) for receipt in receipts] == [("committed", True)] * 4

    await local.apply(suspended(2, True), wait=False)
    stuck = await local.when(
        lambda state: state.phase == "NoQuorum" and [node.pid for node in state.nodes[2:]] == [None, None],
        "two stand still",
    )
    waiting = await client.submit(moves(actors, 2))
    assert [receipt["status"] for receipt in waiting] == ["pooled"] * 2
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(5):
            await anext(client.events(stuck.height + 1))
    why = await client.consensus()
    assert why["verdict"]["state"] == "NoQuorum", why
    assert re.search(r"quorum\D+3\D+aurora-2, aurora-3\W*$", why["verdict"]["message"])

    await local.apply(suspended(2, False), wait=False)
    await local.when(lambda state: state.height > stuck.height, "blocks go on")

    async def committed() -> bool:
        return all([(await client.receipt(item["action_id"]))["status"] == "committed" for item in waiting])

    await until(committed, "what waited is committed")


async def test_manifests_add_remove_and_suspend_validators_and_revoke_keys(tmp_path, monkeypatch):
    async with LocalWorld(tmp_path, world(4, **STEADY)) as local:
        before = await local.up()
        actors = agents(2)
        async with local.client() as client:
            await client.submit(registrations(actors), wait=True)
            await check_membership_changes(local, client)

            # The command finds the governance keys of a local world without --key.
            monkeypatch.setenv("AGENTWORLD_DATA", str(local.data))

            async def transferred() -> bool:
                done = await run_cli("leader", "transfer", "--to", "aurora-1", "--gateway", before.gateway)
                return bool(re.search(r"^aurora-1 .*leader", done.stdout))

            await until(transferred, "the lease is handed over, however slow the target is")
            await local.when(lambda state: state.writer == "aurora-1", "it is shown as the leader")
            await client.submit(moves(actors, 1), wait=True)
            head = await local.same_head(local.validators())
            assert (await verify(client.url, "--genesis-hash", before.genesis_hash))["height"] == head["height"]

            await check_suspensions(local, client, actors)


async def check_invalid_manifests_are_refused(local: LocalWorld, before: WorldState) -> None:
    apply = ("apply", "-f", "-", "--data", str(local.data))
    stray = resource("MembershipKey", "stray", world="borealis", validator="x")
    result = await run_cli(*apply, typed=yaml.safe_dump_all([world(1, worldId="other"), key(generation=300), stray]))
    assert result.returncode == 1
    assert "worldId cannot be changed" in result.stderr
    assert re.search(r"generation .*at most 100\b", result.stderr)

    error = json.loads((await run_cli(*apply, "--output", "json", typed=yaml.safe_dump(world(0)))).stderr)["error"]
    assert error["code"] == "invalid_manifest"
    assert error["complaints"][0]["field"] == "spec.validators.replicas"
    assert error["complaints"][0]["remedy"]
    after = await local.settled()
    assert (after.epoch, pids(after), after.world_id, after.members) == (before.epoch, pids(before), "aurora", 1)


async def test_moved_world_stops_and_a_new_one_outlasts_a_closed_stdout_mistakes_and_a_kill(tmp_path):
    noted = world(1, network={"port": 4002})  # this field has no effect locally, so a notice goes to stderr
    async with LocalWorld(tmp_path, noted, key(generation=1)) as local:
        moved = await local.up()
        # The height is saved when it doubles. After three blocks, the stop has one to save, and no directory for it.
        async with local.client() as client:
            for agent in agents(3):
                (receipt,) = await client.submit(registrations([agent]), wait=True)
                await local.when(lambda state, height=receipt["height"]: state.height == height, "the block is seen")
        nodes = local.note_processes()
        local.data.rename(tmp_path / "moved")
        assert "deleted, moved or replaced" in await local.ended()
        assert [name for name, pid in nodes.items() if start_time(pid) is not None] == []
        assert not local.data.exists(), "no piece of it is made again"

        local.start(stdout=subprocess.PIPE).stdout.close()
        before = await local.settled()
        assert (before.genesis_hash != moved.genesis_hash, before.voting) == (True, 1)
        async with local.client() as client:
            (committed,) = await client.submit(registrations(agents(1)), wait=True)
        second = await run_cli("up", "--data", str(local.data), "--port", "0")
        assert (second.returncode, "already running" in second.stderr) == (1, True)
        await check_invalid_manifests_are_refused(local, before)

        local.kill_supervisor()
        assert not is_running(local.data)
        refused = await run_cli("apply", "-f", str(tmp_path / "manifests"), "--data", str(local.data))
        assert (refused.returncode, "not running" in refused.stderr) == (3, True)

        after = await local.up()
        assert (after.genesis_hash, key_id(after, "aurora-0")) == (before.genesis_hash, key_id(before, "aurora-0"))
        async with local.client() as client:
            found = await client.receipt(committed["action_id"])
        assert (found["height"], found["position"]) == (committed["height"], committed["position"])

        await local.down()
        assert local.note_processes() == {}, "a clean stop ends every node"
        assert not (local.data / "supervisor.json").exists()


async def test_rate_limit_applies_at_every_node_and_can_be_removed_at_runtime(tmp_path):
    nodes = ("aurora-0", "aurora-gateway-0")
    async with LocalWorld(tmp_path, world(1, gateway={"rateLimit": {"requestsPerSecond": 1, "burst": 2}})) as local:
        before = await local.up()
        for name in nodes:
            async with local.client(name, patience=0) as client:
                results = await client.submit(registrations(agents(9, prefix=f"at-{name}")))
            codes = [result.get("status") or result["error"]["code"] for result in results]
            # A slow run may earn one more token, so the results in between are not checked.
            assert (codes[:2], codes[-1]) == (["pooled"] * 2, "rate_limited")
        key_file = tmp_path / "ada.pem"
        save(agents(1)[0].signer, key_file)
        words = ["agent.register", '{"position": [0, 0]}', *["agent.move", '{"to": [1, 1]}'] * 3]
        # The command waits until all actions are taken.
        await output_of("submit", *words, "-k", str(key_file), "-a", "ada", "--gateway", before.gateway)

        await local.apply(world(1))
        after = await local.settled()
        assert all(pids(after)[name] != pids(before)[name] for name in nodes)
        for name in nodes:
            async with local.client(name) as client:
                results = await client.submit(registrations(agents(9, prefix=f"then-at-{name}")), wait=True)
            assert [result["status"] for result in results] == ["committed"] * 9


async def test_port_in_use_is_reported_before_the_genesis_is_created(tmp_path):
    with socket.socket() as taken:
        taken.bind((LOOPBACK, 0))
        taken.listen()
        port = taken.getsockname()[1]
        local = LocalWorld(tmp_path, world(1))
        result = await run_cli("up", "-f", str(tmp_path / "manifests"), "--data", str(local.data), "--port", str(port))

    assert result.returncode == 1
    assert re.search(rf"--port: .*in use.*'{port}'", result.stderr)
    assert not (local.data / "genesis.cbor").exists()


@pytest.mark.parametrize("words", [("up", "--port", "0"), ("apply",)])
async def test_errors_of_all_invalid_manifest_files_are_reported(tmp_path, words):
    (tmp_path / "a.yaml").write_text("kind: [World")
    (tmp_path / "b.yaml").write_text(
        "apiVersion: agentworld.dev/v1alpha1\nkind: World\nmetadata: {name: W}\nspec: {x: 1}"
    )

    result = await run_cli(*words, "-f", str(tmp_path), "--data", str(tmp_path / "world"))

    assert result.returncode == 1
    for part in (
        "a.yaml: is not valid YAML",
        "World (no name)",
        "metadata.name: is not an id (got 'W')",
        "spec.x: is not a known field",
    ):
        assert part in result.stderr
    assert not (tmp_path / "world").exists()


async def test_two_of_three_offline_governance_keys_sign_the_genesis_and_a_new_member(tmp_path):
    people = {name: generate() for name in ("ada", "bob", "eve")}
    for name, signer in people.items():
        save(signer, tmp_path / f"{name}.pem")
    held = [
        resource("MembershipKey", name, world="aurora", purpose="Governance", publicKey=signer.public_key.hex())
        for name, signer in people.items()
    ]
    rules = {"governance": {"keys": [*people], "threshold": 2}}

    async def sign(file: Path, name: str) -> str:
        return await output_of("governance", "sign", str(file), "--key", str(tmp_path / f"{name}.pem"))

    async with LocalWorld(tmp_path, world(1, **rules), *held) as local:
        local.start()
        state = await local.when(lambda state: state.phase == "Unsigned", "the genesis waits for signatures")
        assert "agentworld governance sign" in state.problems[0]
        genesis = local.data / "unsigned" / "genesis.cbor"
        for name in ("ada", "bob", "ada"):
            assert "sign the genesis of world aurora" in await sign(genesis, name)
        await local.settled()
        await local.apply(world(2, **rules), *held, wait=False)
        waits = re.compile(r"epoch 2 of world aurora \(add aurora-1\) .*signatures: 2 more")
        await local.when(lambda state: any(waits.search(problem) for problem in state.problems), "the directory waits")
        # Two key holders each sign their own copy, and both copies are submitted together.
        copies = [tmp_path / "one.cbor", tmp_path / "other.cbor"]
        for copy, name in zip(copies, ("eve", "ada"), strict=True):
            copy.write_bytes((local.data / "unsigned" / "directory-2.cbor").read_bytes())
            assert "1 more of" in await sign(copy, name)
        await output_of("governance", "submit", *map(str, copies), "--gateway", local.url("aurora-gateway-0"))
        state = await local.settled()
        assert (state.epoch, state.members) == (2, 2)
        assert list((local.data / "unsigned").iterdir()) == []
        assert {path.parent.name for path in local.data.glob("keys/*/g*.pem")} == {"aurora-0", "aurora-1"}
