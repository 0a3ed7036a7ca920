"""Anti-entropy for revocations: a node catches up before it votes, and one node reports the state of all members."""

import asyncio
import time
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from agentworld_client.nodes.status import NO_PEER, NOT_COMPARED
from agentworld_core.codec import encode
from agentworld_core.errors import AgentWorldError, Unauthorized
from agentworld_core.ids import protocol, topic
from agentworld_core.manifests.delivery_spec import RevocationSpec
from agentworld_core.membership.checkpoints import RevocationCheckpoint
from agentworld_core.membership.revocation import set_hash
from agentworld_core.signing import sign
from agentworld_node.consensus.validator import ValidatorRole
from agentworld_node.membership import revocation_sync
from agentworld_node.membership.revocation_sync import RevocationComparer
from agentworld_node.membership.service import SharedRevocations
from agentworld_util.clock import unix_ms
from tests.scraping import scraped
from tests.unit.core.membership import worlds
from tests.unit.node.material import Material, registrations, revocation, settings_of, signer
from tests.unit.node.rig import Rig
from tests.unit.node.running import MemoryWorld, memory_world
from tests.unit.node.sync.peer_sets import offer
from tests.waiting import eventually

LEAKED = signer("v3")


def follow(world: MemoryWorld, *, lease: str = "", **changes: object) -> None:
    """Set the checkpoint and reconcile intervals to one second, unless overridden. Running nodes apply the change."""
    revocation = {"checkpointInterval": "1s", "reconcileInterval": "1s", **changes}
    world.material.write_settings({"revocation": revocation, "reconcileLease": lease})


def comparer_of(it: Rig) -> RevocationComparer:
    """Create a comparer for a rig, without starting it."""
    return RevocationComparer(
        ledger=it.ledger,
        keyring=it.keyring,
        network=it.network,
        metrics=it.metrics,
        revocations=it.membership().exchange,
        lease=None,
        settings=settings_of(),
        revocations_synced=asyncio.Event(),
        audit=it.audit,
        refused=it.refusals,
    )


async def test_a_restarted_node_learns_of_missed_revocations_before_it_votes(tmp_path, monkeypatch):
    async with memory_world(Material(tmp_path)) as world:
        await world.commit("v0", registrations(1)[1])
        await world.nodes["v2"].stop()
        async with world.nodes["v0"].client() as client:
            await client.publish_revocation(revocation(LEAKED.key_id))
        await eventually(lambda: LEAKED.key_id in world.nodes["v1"].node.keyring.revocations)
        known: list[bool] = []
        step = ValidatorRole._dispatch_effects

        def do(self: ValidatorRole, effects: object) -> None:
            if self.keyring.node_id == "v2":
                known.append(LEAKED.key_id in self.keyring.revocations)
            step(self, effects)

        monkeypatch.setattr(ValidatorRole, "_dispatch_effects", do)
        await world.start("v2")
        await eventually(lambda: known)
        assert all(known)


async def test_a_node_is_not_ready_until_it_has_compared_revocations_with_a_quorum(tmp_path):
    async with memory_world(Material(tmp_path), start=False) as world:
        (node,) = await world.start("v0")
        await eventually(lambda: node.node.health.not_ready() == NO_PEER)
        await world.start("v1")
        await eventually(lambda: (node.node.health.not_ready() or "").startswith(NOT_COMPARED))
        assert not node.node.revocations_synced.is_set()
        await world.start("v2")
        await eventually(node.node.revocations_synced.is_set)


async def test_nodes_that_all_stalled_together_compare_again_and_resume(tmp_path, monkeypatch):
    """On a busy machine, all nodes can stall at the same time, so that none of them is known to be up to date."""
    held_up = 0.0
    clock = SimpleNamespace(monotonic=lambda: time.monotonic() + held_up)
    monkeypatch.setattr(revocation_sync, "time", clock)
    async with memory_world(Material(tmp_path)) as world:
        await world.commit("v0", registrations(1)[1])
        nodes = [running.node for running in world.nodes.values()]
        stopped: set[str] = set()
        for node in nodes:
            clear = node.revocations_synced.clear
            monkeypatch.setattr(
                node.revocations_synced,
                "clear",
                lambda node=node, clear=clear: (stopped.add(node.config.node_id), clear()),
            )
        held_up = 2 * revocation_sync.MAX_ABSENCE_SECONDS
        await eventually(lambda: len(stopped) == len(nodes), what="none votes")
        await world.commit("v0", registrations(1, prefix="b")[1])


async def test_a_node_without_a_quorum_polls_quickly_at_first_and_then_backs_off(it, monkeypatch):
    looks: list[float] = []
    monkeypatch.setattr(it.network, "connected", lambda: looks.append(asyncio.get_running_loop().time()) or ())
    comparer_of(it).start(it.tasks)
    await asyncio.sleep(120)
    since = [time - looks[0] for time in looks]
    assert len([time for time in since if time < 1]) >= 20
    assert len([time for time in since if time >= 60]) <= 150


async def test_a_node_connected_only_to_a_lying_member_stops_voting_and_reports_it(tmp_path):
    async with memory_world(Material(tmp_path), start=False) as world:
        liar = world.network("v3")
        liar.serve(protocol("compare_revocations"), AsyncMock(return_value=b""))
        await liar.start()
        node, *others = await world.start("v0", "v1", "v2")
        await eventually(node.node.revocations_synced.is_set)
        for other in others:
            await other.stop()
        await eventually(lambda: not node.node.revocations_synced.is_set())
        reason = node.node.health.not_ready()
        assert reason.startswith(NOT_COMPARED) or (node.network.connected() and not node.node.sync.has_peer_contact)
        await liar.stop()


async def test_a_node_stops_voting_while_members_give_no_valid_answers(tmp_path, shorten):
    shorten(revocation_sync, "MISSED_CHECKPOINTS", 1)
    async with memory_world(Material(tmp_path), start=False) as world:
        say = AsyncMock(return_value=b"")  # an empty answer means that the sets are equal
        members = [world.network(name) for name in ("v1", "v2", "v3")]
        for member in members:
            member.serve(protocol("compare_revocations"), say)
            await member.start()
        (node,) = await world.start("v0")
        await eventually(node.node.revocations_synced.is_set)
        say.return_value = b"garbage"
        await eventually(lambda: not node.node.revocations_synced.is_set(), seconds=310, pause=1)
        assert node.node.health.not_ready()
        say.return_value = b""
        await eventually(node.node.revocations_synced.is_set)
        for member in members:
            await member.stop()


async def test_each_member_is_compared_with_the_revocations_merged_so_far(it):
    """Member a has the same set, b has one more revocation, c lacks that one, and an unknown signer impersonates d."""
    known, news, claimed = (worlds.signer(name).key_id for name in ("known", "news", "claimed"))
    comparer = comparer_of(it)
    await comparer.revocations.store(worlds.statement(known, "gov"))
    checkpoints = comparer._checkpoints
    for name, key_ids in (("a", [known]), ("b", [known, news]), ("c", [known]), ("d", [claimed])):
        statements = [worlds.statement(key_id, "gov") for key_id in key_ids]
        offer(await it.peer(f"peer-{name}"), SharedRevocations, *statements)
        said = RevocationCheckpoint("aurora", name, unix_ms(), len(key_ids), set_hash(key_ids), "", b"")
        if name == "d":
            with pytest.raises(Unauthorized):
                checkpoints.check(sign(said, worlds.signer("eve")), "peer-eve")
        else:
            await checkpoints.add(sign(said, worlds.signer(name)))
    await comparer._compare_all(RevocationSpec())
    found = {member.node_id: member.state for member in comparer.report.members}
    assert found == {"a": "in_sync", "b": "diverged", "c": "diverged", "d": "rejected"}
    assert comparer.report.merged == 1
    assert it.keyring.revocations.key_ids == {known, news}
    counted = scraped(comparer.metrics.page())[1]
    assert {state: counted[f'agentworld_comparisons_total{{outcome="{state}"}}'] for state in found.values()} == {
        "in_sync": 1,
        "diverged": 2,
        "rejected": 1,
    }


async def test_an_unknown_key_is_reported_as_refused_only_after_catching_up(it):
    """An observer that starts from the genesis receives a checkpoint from a member that has since rotated its key."""
    checkpoints = comparer_of(it)._checkpoints
    said = sign(RevocationCheckpoint("aurora", "a", unix_ms(), 0, set_hash([]), "", b""), worlds.signer("a-2"))
    for checkpoints.is_caught_up, refused in ((lambda: False, set()), (lambda: True, {"a"})):
        with pytest.raises(Unauthorized):
            checkpoints.check(said, "peer-a")
        assert checkpoints.refused == refused
    said = RevocationCheckpoint("aurora", "later", unix_ms(), 0, set_hash([]), "", b"")
    with pytest.raises(AgentWorldError):
        checkpoints.check(sign(said, worlds.signer("later")), "peer-later")
    assert checkpoints.refused == {"a"}, "a member that this node does not know yet is not reported"


async def test_the_report_lists_diverged_members_and_a_stalled_comparison_blocks_nothing(tmp_path):
    async with memory_world(Material(tmp_path), start=False) as world:
        follow(world)
        await world.start()
        nodes = {name: one.node for name, one in world.nodes.items()}

        def report(name: str) -> tuple[tuple[str, ...], ...]:
            found = nodes[name].revocation_comparer.report
            return tuple(found.named(state) for state in ("in_sync", "diverged", "silent", "rejected"))

        await eventually(lambda: report("v0") == (("v1", "v2", "v3"), (), (), ()))
        nodes["v1"].keyring.revocations.add(revocation("a" * 32, by="nobody"))
        await eventually(lambda: report("v0") == (("v2", "v3"), ("v1",), (), ()))
        await eventually(lambda: report("v1")[1] == ("v0", "v2", "v3"))
        assert "a" * 32 not in nodes["v0"].keyring.revocations, "it proves nothing"

        comparer, asked = nodes["v0"].revocation_comparer, asyncio.Event()
        comparer.revocations.reconcile = lambda _peer_id: asked.set() or asyncio.Event().wait()
        await eventually(asked.is_set)
        announced = comparer.checkpoint_ms
        await eventually(lambda: comparer.checkpoint_ms > announced)
        assert nodes["v0"].revocations_synced.is_set()


async def test_only_the_holder_of_the_reconcile_lease_compares_members(tmp_path):
    async with memory_world(Material(tmp_path), start=False) as world:
        follow(world, lease=str(tmp_path / "reconcile.json"))
        await world.start()

        def compared() -> dict[str, int]:
            found = {name: one.node.revocation_comparer.report.compared_ms for name, one in world.nodes.items()}
            return {name: at for name, at in found.items() if at}

        first = await eventually(compared)
        await eventually(lambda: sum(compared().values()) > sum(first.values()))
        assert (len(first), compared().keys()) == (1, first.keys())


async def test_checkpoints_and_comparisons_have_separate_intervals(tmp_path):
    async with memory_world(Material(tmp_path, validators=("v0", "v1")), start=False) as world:
        follow(world, checkpointInterval="1m")
        await world.start()
        comparer = world.nodes["v0"].node.revocation_comparer
        first = await eventually(lambda: comparer.report.compared_ms)
        announced = comparer.checkpoint_ms
        again = await eventually(lambda: comparer.report.compared_ms > first and comparer.report.compared_ms)
        assert again - first >= 1000
        assert comparer.checkpoint_ms == announced > 0


async def test_the_first_report_does_not_list_running_members_as_silent(tmp_path):
    async with memory_world(Material(tmp_path), start=False) as world:
        follow(world, checkpointInterval="1m", reconcileInterval="1m")
        await world.start()
        comparer = world.nodes["v0"].node.revocation_comparer
        await eventually(lambda: comparer.report.compared_ms)
        assert comparer.report.named("in_sync") == ("v1", "v2", "v3")


async def test_a_forged_checkpoint_is_reported_and_has_no_lasting_effect(tmp_path):
    async with memory_world(Material(tmp_path, validators=("v0", "v1", "v2", "v3")), start=False) as world:
        follow(world)
        await world.start("v0", "v1", "v2")
        liar = world.network("v3")
        await liar.start()
        said = RevocationCheckpoint("aurora", "v1", unix_ms() + 30_000, 0, "0" * 64, "", b"")
        node = world.nodes["v0"].node
        await eventually(lambda: node.revocation_comparer.report.named("in_sync") == ("v1", "v2"))
        await liar.publish(topic("aurora", "membership.reconcile"), encode(sign(said, signer("v3"))))
        await eventually(lambda: node.revocation_comparer.report.named("rejected") == ("v1",))
        await eventually(lambda: node.revocation_comparer.report.named("in_sync") == ("v1", "v2"))
        await liar.stop()
