"""Validator processes that are killed, stopped and restarted, or whose key or disk fails."""

import resource
import time
from pathlib import Path

from agentworld_client.gateway import GatewayClient
from agentworld_core.messages import BlockBundle
from agentworld_core.planning.node_config import LeaseConfig
from tests.integration.node.cluster_of_nodes import PATIENCE, Cluster, as_json, cluster, run_cli
from tests.integration.worlds import run_json
from tests.unit.node.material import Material, member, next_epoch, registrations, revocation, signer
from tests.waiting import until

PATIENT_LEASE = LeaseConfig(duration_ms=120_000, renew_deadline_ms=90_000, retry_period_ms=500)
"""A lease that never expires during a test, so that the leader can change only by a handover."""


async def all_blocks(client: GatewayClient) -> list[BlockBundle]:
    found: list[BlockBundle] = []
    while bundles := await client.blocks(len(found) + 1):
        found.extend(bundles)
    return found


async def check_history(world: Cluster, *names: str) -> None:
    """Assert that the nodes agree on every block, that terms never decrease, and that no action occurs twice."""
    hashes: dict[int, set[str]] = {}
    for name in names:
        async with world[name].client() as client:
            blocks = await all_blocks(client)
        for bundle in blocks:
            hashes.setdefault(bundle.block.height, set()).add(bundle.certificate.block_hash)
        terms = [bundle.block.term for bundle in blocks]
        assert terms == sorted(terms)
        actions = [action.action_id for bundle in blocks for action in bundle.batch.actions]
        assert len(set(actions)) == len(actions)
    assert all(len(seen) == 1 for seen in hashes.values())


async def test_killed_leader_is_replaced_and_rejoins_as_a_follower(tmp_path):
    async with cluster(Material(tmp_path, others=("g0",))) as world:
        # Forks share their hash seed. As on Kubernetes, each of these nodes is a new interpreter with its own.
        for number, node in enumerate(world.nodes.values(), 1):
            node.variables["PYTHONHASHSEED"] = str(number)
        await world.start()
        agents, actions = registrations(200)
        await world.commit("g0", actions)
        leader, term = await world.leader()
        code, out, err = await run_cli("verify", "--replay", "--gateway", world["g0"].url, "--output", "json")
        assert code == 0, err
        head = await world.same_head()
        assert as_json(out)["state_root"] == head["state_root"]

        await world[leader].kill()
        await world.commit("g0", [agents[0].act("agent.move", {"to": [1, 1]})])
        _, new_term = await world.leader(other_than=leader)
        assert new_term > term

        for number in range(10):
            await world.commit("g0", [agents[1].act("agent.move", {"to": [number, 2]})])
        await world.start(leader)
        head = await world.same_head()
        assert head["term"] >= new_term
        await world.commit(leader, [agents[2].act("agent.move", {"to": [3, 3]})])
        await check_history(world, *world.nodes)


async def test_mempool_survives_a_clean_stop_and_is_committed_once(tmp_path):
    async with cluster(Material(tmp_path, validators=("v0", "v1"))) as world:
        lonely = world["v0"]
        lonely.start()
        await until(lonely.status, "the node answers")
        _, actions = registrations(20)
        async with lonely.client() as client:
            assert {receipt["status"] for receipt in await client.submit(actions)} == {"pooled"}
        assert await lonely.stop() == 0
        data = str(world.material.node_folder("v0") / "data")
        code, out, err = await run_cli("store", "check", "--node-data", data, "--output", "json")
        assert (code, as_json(out)["waiting"]) == (0, 20), err
        await world.start()

        async def all_committed() -> bool:
            async with lonely.client() as client:
                found = [await client.receipt(action.action_id) for action in actions]
            return all(receipt["status"] == "committed" for receipt in found)

        await until(all_committed, "everything is committed without being sent again")
        await until(lambda: not (Path(data) / "pool.cbor").exists(), "the file of what waited is gone")
        await check_history(world, "v0", "v1")


async def test_revoked_key_stops_voting_and_its_replacement_votes_after_rotation(tmp_path):
    async with cluster(Material(tmp_path)) as world:
        await world.start()
        agents, actions = registrations(2)
        await world.commit("v0", actions)
        key_id = signer("v3").key_id
        async with world["v0"].client() as client:
            await client.publish_revocation(revocation(key_id))
        await until(lambda: world.all_report(lambda status: key_id in status["revocations"]["key_ids"]), "all know it")
        await world.commit("v0", [agents[0].act("agent.move", {"to": [1, 1]})])
        assert (await until(world["v3"].status, "v3 answers"))["signing"]["voting"] is False
        await world.same_head()

        world.material.write_keys("v3", generations=(1, 2), active=2)
        async with world["v1"].client() as client:
            first = await client.directory()
            members = [member("v3", generations=(2,)) if one.member_id == "v3" else one for one in first.members]
            await client.publish_directory(next_epoch(first, members=members))
        await until(lambda: world.all_report(lambda status: status["directory"]["epoch"] == 2), "epoch 2 is active")
        # With v2 down, a quorum needs v3, so a commit proves that its new key is accepted.
        await world["v2"].kill()
        await world.commit("v0", [agents[1].act("agent.move", {"to": [2, 2]})])
        await until(lambda: world["v3"].metric("agentworld_votes_signed_total"), "v3 votes")


async def test_node_with_a_full_disk_reports_it_and_resumes_when_space_is_freed(tmp_path):
    """A file size limit simulates the full disk."""
    async with cluster(Material(tmp_path)) as world:
        full = world["v3"]
        await world.start()
        resource.prlimit(full.pid, resource.RLIMIT_FSIZE, (200_000, resource.RLIM_INFINITY))
        agents, actions = registrations(20)
        await world.commit("v0", actions)

        async def is_full() -> bool:
            for _ in range(5):
                data = "x" * 8000
                await world.commit(
                    "v0",
                    [one.act("object.create", {"object_id": f"o{time.time_ns()}", "data": data}) for one in agents[:4]],
                )
            status, reason = await full.get("/readyz")
            return status == 503 and "full" in reason and await full.metric("agentworld_storage_full") == 1

        await until(is_full, "v3 says that its disk is full")
        assert (await full.get("/livez", seconds=PATIENCE))[0] == 200
        resource.prlimit(full.pid, resource.RLIMIT_FSIZE, (resource.RLIM_INFINITY, resource.RLIM_INFINITY))
        await world.ready("v3")
        await world.same_head()
        assert full.runs


async def test_node_starts_from_an_imported_archive_and_catches_up_with_a_restarted_validator(tmp_path):
    async with cluster(Material(tmp_path, validators=("v0",), others=("g0",))) as world:
        await world.start("v0")
        agents, actions = registrations(8)
        await world.commit("v0", actions)
        for number in range(6):
            await world.commit("v0", [agents[0].act("agent.move", {"to": [number, 1]})])
        archive, data = tmp_path / "world.tar", Path(world.material.config("g0").data_folder)
        exported = await run_json("export", str(archive), "--gateway", world["v0"].url)
        await world["v0"].kill()
        await world.start("v0")
        await world.commit("v0", [agents[1].act("agent.move", {"to": [9, 9]})])

        trust = ("--genesis-hash", exported["genesis_hash"])
        for words in (
            ("verify", str(archive), "--replay", *trust),
            ("import", str(archive), "--node-data", str(data), *trust),
        ):
            assert (await run_json(*words))["state_root"] == exported["state_root"]
        assert (await run_json("verify", str(data)))["height"] == exported["height"]
        await world.start("g0")
        head = await world.same_head()
        assert head["height"] > exported["height"]
        diff = await run_json("diff", str(exported["height"]), str(head["height"]), "--gateway", world["g0"].url)
        changed = {item["key"]: item["after"] for item in diff["keys"] if item["group"] == "agent"}
        moved = f"agent/{agents[1].actor_id}"
        assert (list(changed), changed[moved]["position"]) == ([moved], [9, 9])
        await check_history(world, *world.nodes)
        assert await world["v0"].stop() == 0
