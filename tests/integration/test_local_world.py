"""A local world under ``agentworld up``, with real processes: starting, stopping, and applying manifests."""

from __future__ import annotations

import asyncio
import json
import re
import socket
import subprocess
from pathlib import Path
from typing import Any

import pytest

from agentworld_client.keys import generate, save
from agentworld_supervisor.lockfile import is_running
from agentworld_supervisor.ports import LOOPBACK
from agentworld_supervisor.processes import start_time
from agentworld_supervisor.status import WorldState
from tests.integration.worlds import (
    LocalWorld,
    agents,
    key,
    moves,
    registrations,
    resource,
    run_cli,
    verify,
    world,
)
from tests.waiting import until


def generations(state: WorldState, name: str) -> list[tuple[int, str]]:
    found = next(item for item in state.keys if item.name == name)
    return [(generation["generation"], generation["state"]) for generation in found.generations]


def key_id(state: WorldState, name: str) -> str:
    return next(item.active_key_id for item in state.keys if item.name == name)


def pids(state: WorldState) -> dict[str, int | None]:
    return {node.node_id: node.pid for node in state.nodes}


@pytest.mark.quick
async def test_key_rotates_under_load_and_the_ledger_verifies(tmp_path: Path) -> None:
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
            report = await verify(client.url, "--genesis-hash", before.genesis_hash)

        assert output == ["world/aurora unchanged", "membershipkey/aurora-0-signing configured"]
        assert all(receipt["status"] == "committed" and receipt["ok"] for receipt in receipts)
        assert after.epoch == before.epoch + 2, "one epoch trusts the new key, one drops the old"
        assert pids(after) == pids(before), "no process is restarted by a rotation"
        assert key_id(after, "aurora-0-signing") != key_id(before, "aurora-0-signing")
        head = await local.same_head([*local.validators(), "aurora-gateway-0"])
        assert report["height"] >= max(receipt["height"] for receipt in receipts)
        assert (head["height"], head["state_root"]) >= (report["height"], "")
        again = await verify(client.url)
        assert (again["height"], again["state_root"]) == (head["height"], head["state_root"])


async def flow(client: Any, actors: list[Any]) -> list[dict[str, Any]]:
    """Submit ten small batches in sequence, and return their receipts."""
    receipts: list[dict[str, Any]] = []
    for _ in range(10):
        receipts += await client.submit(moves(actors, 8), wait=True)
    return receipts


async def test_manifests_add_and_remove_validators_and_revoke_keys(tmp_path: Path) -> None:
    async with LocalWorld(tmp_path, world(4, gateway={"replicas": 0})) as local:
        before = await local.up()
        actors = agents(2)
        async with local.client() as client:
            await client.submit(registrations(actors), wait=True)

            await local.apply(world(5, gateway={"replicas": 0}))
            joined = await local.settled()
            assert [node.phase for node in joined.nodes] == ["Voting"] * 5
            assert joined.members == 5

            lost = key_id(joined, "aurora-1")
            revoking = key("aurora-1", validator="aurora-1", revoked=[{"keyId": lost, "reason": "lost"}])
            await local.apply(revoking)
            revoked = await local.settled()
            assert generations(revoked, "aurora-1") == [(1, "Revoked"), (2, "Active")], "it is replaced at once"
            assert [(item.key_id, item.applied_by, item.pending_nodes) for item in revoked.revocations] == [
                (lost, 5, ())
            ]

            async def lists_it() -> bool:
                return [item.key_id for item in (await client.directory()).revoked] == [lost]

            await until(lists_it, "the directory of this node lists the revoked key")

            await local.apply(world(4, gateway={"replicas": 0}))
            four = [f"aurora-{n}" for n in range(4)]
            await local.when(
                lambda state: state.settled and [node.node_id for node in state.nodes] == four, "the fifth has left"
            )

            async def four_members() -> bool:
                return [member.member_id for member in (await client.directory()).members] == local.validators()

            await until(four_members, "the directory of this node has four members")
            assert "aurora-4" not in local.note_processes()

            receipts = await client.submit(moves(actors, 4), wait=True)
            assert all(receipt["ok"] for receipt in receipts)
            report = await verify(client.url, "--genesis-hash", before.genesis_hash)
            assert report["height"] == (await local.same_head(local.validators()))["height"]


async def test_suspending_one_of_four_validators_keeps_the_quorum_and_two_lose_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def suspended(number: int, suspend: bool) -> dict[str, Any]:
        return resource("Validator", f"aurora-{number}", world="aurora", suspend=suspend)

    # Use a long lease, so that it changes hands only by transfer and never expires on a busy machine.
    steady = {"leaseDuration": "120s", "renewDeadline": "90s", "retryPeriod": "500ms"}
    async with LocalWorld(tmp_path, world(4, gateway={"replicas": 0}, sequencer=steady)) as local:
        state = await local.up()
        actors = agents(2)
        async with local.client("aurora-0") as client:
            await client.submit(registrations(actors), wait=True)

            # The command finds the governance keys of a local world without --key.
            monkeypatch.setenv("AGENTWORLD_DATA", str(local.data))

            async def transferred() -> bool:
                done = await run_cli("leader", "transfer", "--to", "aurora-1", "--gateway", state.gateway)
                return bool(re.search(r"^aurora-1 .*leader", done.stdout))

            await until(transferred, "the lease is handed over, however slow the target is")
            await local.when(lambda state: state.writer == "aurora-1", "it is shown as the leader")

            await local.apply(suspended(3, True))
            await local.when(lambda state: state.voting == 3, "one stands still")
            receipts = await client.submit(moves(actors, 4), wait=True)
            assert [receipt["status"] for receipt in receipts] == ["committed"] * 4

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


async def test_second_supervisor_is_refused_and_a_killed_one_resumes_the_world(tmp_path: Path) -> None:
    async with LocalWorld(tmp_path, world(1)) as local:
        before = await local.up()
        second = await run_cli("up", "--data", str(local.data), "--port", "0")
        assert second.returncode == 1
        assert "already running" in second.stderr
        actors = agents(1)
        async with local.client() as client:
            committed = await client.submit(registrations(actors), wait=True)

        local.kill_supervisor()
        assert not is_running(local.data)
        refused = await run_cli("apply", "-f", str(tmp_path / "manifests"), "--data", str(local.data))
        assert refused.returncode == 3
        assert "not running" in refused.stderr

        after = await local.up()
        assert after.genesis_hash == before.genesis_hash
        assert key_id(after, "aurora-0") == key_id(before, "aurora-0")
        async with local.client() as client:
            found = await client.receipt(committed[0]["action_id"])
        assert (found["height"], found["position"]) == (committed[0]["height"], committed[0]["position"])

        await local.down()
        assert local.note_processes() == {}, "a clean stop ends every node"
        assert not (local.data / "supervisor.json").exists()


async def test_world_stops_when_its_directory_is_moved_and_a_new_one_can_start_there(tmp_path: Path) -> None:
    async with LocalWorld(tmp_path, world(2, gateway={"replicas": 0})) as local:
        first = await local.up()
        nodes = local.note_processes()
        local.data.rename(tmp_path / "moved")
        assert "deleted, moved or replaced" in await local.ended()
        assert [name for name, pid in nodes.items() if start_time(pid) is not None] == []
        assert not local.data.exists(), "no piece of it is made again"

        second = await local.up()
        assert (second.genesis_hash != first.genesis_hash, second.voting) == (True, 2)


async def test_detached_world_is_found_by_status_and_stopped_by_down(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    local = LocalWorld(tmp_path, world(1))
    local.data = tmp_path / "agentworld" / "aurora"
    try:
        words = ("up", "-f", "-", "--port", "0", "--detach", "--output", "json")
        started = await run_cli(*words, typed=json.dumps(world(1, network={"port": 4002})))
        assert started.returncode == 0, started.stderr
        notes = json.loads(started.stdout)["notices"]
        (ignored,) = [note for note in notes if "no effect" in note]
        assert ignored.startswith("World aurora: spec.network.port ")
        state = WorldState.from_dict(json.loads(started.stdout))
        assert (state.phase, state.data) == ("Running", str(local.data))

        status = await run_cli("status", "--gateway", state.gateway, "--output", "json")
        assert json.loads(status.stdout)["local_world"]["world"] == "aurora"
        shown = await run_cli("status", "--gateway", state.gateway)
        assert "World aurora: running" in shown.stdout
        assert "Node aurora-gateway-0" in shown.stdout
        assert "progress idle:" in shown.stdout
        why = await run_cli("consensus", "status", "--node", "aurora-0")
        assert "ok idle:" in why.stdout, why.stderr
        assert re.search(r"World aurora\b.* aurora-0", why.stdout)

        stopped = await run_cli("down")
        assert stopped.returncode == 0, stopped.stderr
        assert local.note_processes() == {}
        again = await run_cli("down", "aurora")
        assert again.returncode == 3
        assert "not running" in again.stderr
    finally:
        await run_cli("down", "aurora")
        await local.kill()


async def test_rate_limit_applies_at_every_node_and_can_be_removed_at_runtime(tmp_path: Path) -> None:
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
        sent = await run_cli("submit", *words, "-k", str(key_file), "-a", "ada", "--gateway", before.gateway)
        assert sent.returncode == 0, "the command line waits until all are taken: " + sent.stdout + sent.stderr

        await local.apply(world(1))
        after = await local.settled()
        assert all(pids(after)[name] != pids(before)[name] for name in nodes)
        for name in nodes:
            async with local.client(name) as client:
                results = await client.submit(registrations(agents(9, prefix=f"then-at-{name}")), wait=True)
            assert [result["status"] for result in results] == ["committed"] * 9


async def test_invalid_manifests_are_refused_and_the_world_keeps_running(tmp_path: Path) -> None:
    async with LocalWorld(tmp_path, world(1), key(generation=1)) as local:
        before = await local.up()
        bad = [
            world(1, worldId="other"),
            key(generation=300),
            resource("MembershipKey", "stray", world="borealis", validator="x"),
        ]
        local.write(*bad)
        result = await run_cli("apply", "-f", str(tmp_path / "manifests"), "--data", str(local.data))

        assert result.returncode == 1
        assert "worldId cannot be changed" in result.stderr
        assert re.search(r"generation .*at most 100\b", result.stderr)
        after = await local.settled()
        assert (after.epoch, pids(after), after.world_id) == (before.epoch, pids(before), "aurora")

        local.write(world(0), key(generation=1))
        result = await run_cli(
            "apply", "-f", str(tmp_path / "manifests"), "--data", str(local.data), "--output", "json"
        )
        error = json.loads(result.stderr)["error"]
        assert error["code"] == "invalid_manifest"
        assert error["complaints"][0]["field"] == "spec.validators.replicas"
        assert error["complaints"][0]["remedy"]
        assert (await local.settled()).members == 1


async def test_port_in_use_is_reported_before_the_genesis_is_created(tmp_path: Path) -> None:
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
async def test_errors_of_all_invalid_manifest_files_are_reported(tmp_path: Path, words: tuple[str, ...]) -> None:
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


async def test_supervisor_survives_a_closed_stdout(tmp_path: Path) -> None:
    noted = world(1, network={"port": 4002})  # this field has no effect locally, so a notice goes to stderr
    async with LocalWorld(tmp_path, noted) as local:
        output = local.start(stdout=subprocess.PIPE).stdout
        assert output is not None
        output.close()
        await local.settled()


async def test_two_of_three_offline_governance_keys_sign_the_genesis_and_a_new_member(tmp_path: Path) -> None:
    people = {name: generate() for name in ("ada", "bob", "eve")}
    for name, signer in people.items():
        save(signer, tmp_path / f"{name}.pem")
    held = [
        resource("MembershipKey", name, world="aurora", purpose="Governance", publicKey=signer.public_key.hex())
        for name, signer in people.items()
    ]
    rules = {"governance": {"keys": [*people], "threshold": 2}}

    async def sign(file: Path, name: str) -> str:
        result = await run_cli("governance", "sign", str(file), "--key", str(tmp_path / f"{name}.pem"))
        assert result.returncode == 0, result.stderr
        return result.stdout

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
        async with local.client("aurora-gateway-0") as client:
            result = await run_cli("governance", "submit", *map(str, copies), "--gateway", client.url)
        assert result.returncode == 0, result.stderr
        state = await local.settled()
        assert (state.epoch, state.members) == (2, 2)
        assert list((local.data / "unsigned").iterdir()) == []
        assert {path.parent.name for path in local.data.glob("keys/*/g*.pem")} == {"aurora-0", "aurora-1"}
