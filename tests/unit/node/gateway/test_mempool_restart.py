"""A clean shutdown loses no action: pending actions are saved, restored at the next start, and committed."""

import dataclasses
from pathlib import Path

import pytest

from agentworld_core.codec import encode
from agentworld_core.errors import InvalidField
from agentworld_core.ids import topic
from agentworld_core.messages import Actions, Receipt
from agentworld_core.ordering.mempool import MempoolLimits
from agentworld_core.world import actions as actions_module
from agentworld_node.gateway import gateway as gateway_module
from agentworld_node.gateway import mempool_file
from agentworld_node.gateway.gateway import GatewayRole
from agentworld_node.gateway.mempool_file import MempoolFile, MempoolPersistence, SavedAction
from tests.unit.core.ledger.chains import Chain
from tests.unit.core.ordering.actions import from_source
from tests.unit.core.world.agents import action, register
from tests.unit.node.material import Material, registrations
from tests.unit.node.rig import rig, set_gateway_clock
from tests.unit.node.running import memory_world
from tests.waiting import eventually


def keeper(role: GatewayRole, file: MempoolFile) -> MempoolPersistence:
    return MempoolPersistence(file, restore_actions=role.restore_actions, pending_actions=role.pending_actions)


def pool_file(folder: Path) -> MempoolFile:
    return MempoolFile(folder / "pool.cbor", "aurora")


def kept(*names: str) -> list[SavedAction]:
    return [
        SavedAction(action=register(name), source="client 192.0.2.1", waited_ms=50, own=True, accepted_at_ms=5)
        for name in names
    ]


async def test_actions_pending_at_shutdown_are_committed_after_a_restart(tmp_path, monkeypatch):
    """The gateway is stopped twice while the validator is down, which starts together with its third run."""
    monkeypatch.setattr(gateway_module, "REPEAT_SECONDS", 0.1)
    material = Material(tmp_path, validators=("v0",), others=("g0",))
    agents, actions = registrations(3)
    actions += [one.act("agent.move", {"to": [1, number]}) for number, one in enumerate(agents)]
    file = pool_file(material.node_folder("g0") / "data")
    async with memory_world(material, start=False) as world:
        (stuck,) = await world.start("g0")
        async with stuck.client() as client:
            receipts = await client.submit(actions)
        assert {receipt["status"] for receipt in receipts} == {"pooled"}
        await stuck.stop()
        assert [one.action for one in file.load()] == actions
        (again,) = await world.start("g0")
        assert [entry.action for entry in again.node.mempool] == actions
        assert not file.path.exists()
        await again.stop()
        await world.start("v0", "g0")
        last = world.nodes["g0"].node
        await eventually(lambda: all(last.ledger.receipt(one.action_id) for one in actions), what="the receipts")
        # A client that resubmits an action learns that it is already committed.
        async with world.nodes["g0"].client() as client:
            (receipt,) = await client.submit(actions[:1])
        assert (receipt["status"], receipt["duplicate"]) == ("committed", True)
        assert len(last.mempool) == 0
        await world.stop()
    assert not file.path.exists()


async def test_a_killed_node_saves_no_actions_and_starts_despite_a_damaged_file(alone, caplog):
    folder = alone.material.node_folder("g0") / "data"
    (stuck,) = await alone.start("g0")
    await stuck.node.gateway.submit(registrations(1)[1])
    await stuck.kill()
    assert not pool_file(folder).path.exists()

    pool_file(folder).path.write_bytes(b"garbage")
    (again,) = await alone.start("g0")
    assert len(again.node.mempool) == 0
    assert (folder / "pool.cbor.damaged-1").read_bytes() == b"garbage"
    assert str(folder / "pool.cbor.damaged-1") in caplog.text


async def test_the_file_is_deleted_only_after_the_restore_and_restoring_is_idempotent(it, tmp_path):
    file = pool_file(tmp_path)
    file.write(kept("ada", "bob"))
    before = file.path.read_bytes()
    role = it.gateway()
    seen: list[bool] = []

    async def take(some: list[SavedAction]) -> list[SavedAction]:
        again = await role.restore_actions(some)
        seen.append(file.path.exists())
        return again

    pool = MempoolPersistence(file, restore_actions=take, pending_actions=role.pending_actions)  # type: ignore[arg-type]
    await pool.restore()
    assert (seen, file.path.exists()) == ([True], True), "the start may still fail"
    await pool.run()
    assert not file.path.exists()
    assert from_source(it.mempool, "client 192.0.2.1") == 2
    # After a crash before the file was deleted, the same actions are restored again.
    file.path.write_bytes(before)
    pool = keeper(role, file)
    await pool.restore()
    await pool.run()
    assert [entry.action for entry in it.mempool] == [register("ada"), register("bob")]
    assert from_source(it.mempool, "client 192.0.2.1") == 2
    assert not file.path.exists()


async def test_restore_drops_invalid_actions_with_a_log_line_and_committed_ones_silently(it, tmp_path, caplog):
    caplog.set_level("INFO")
    chain = Chain()
    chain.commit(register("ada"), register("bob"))
    chain.commit(action("bob", "agent.move", {"to": [1, 1]}, 1))
    late = action("bob", "agent.move", {"to": [2, 2]}, 1)
    forged = dataclasses.replace(register("eve"), signature=bytes(64))
    good = action("ada", "agent.move", {"to": [1, 1]}, 1)
    file = pool_file(tmp_path)
    file.write(
        [
            SavedAction(action=one, source="", waited_ms=0, own=True, accepted_at_ms=5)
            for one in (register("ada"), late, forged, good)
        ]
    )
    role = it.gateway()
    await it.apply(*chain.bundles)
    pool = keeper(role, file)
    await pool.restore()
    await pool.run()
    assert [entry.action for entry in it.mempool] == [good]
    assert late.action_id in caplog.text
    assert forged.action_id in caplog.text
    assert register("ada").action_id not in caplog.text
    assert isinstance(await role.receipt(register("ada").action_id), Receipt)
    assert not file.path.exists()


async def test_restore_accepts_future_timestamps_after_the_clock_was_set_back(it, tmp_path, monkeypatch):
    waits = action("ada", "agent.move", {"to": [1, 1]}, 1)
    file = pool_file(tmp_path)
    file.write([SavedAction(action=waits, source="", waited_ms=0, own=True, accepted_at_ms=5)])
    role = it.gateway()
    await it.commit(register("ada"))
    pool = keeper(role, file)
    monkeypatch.setattr(actions_module, "MAX_CLOCK_AHEAD_MS", -(10**15))
    (refused,) = await role.submit([waits])
    assert isinstance(refused, InvalidField)
    await pool.restore()
    assert [entry.action for entry in it.mempool] == [waits]


@pytest.mark.quick
async def test_actions_that_do_not_fit_stay_in_the_file_until_the_mempool_has_room(it, tmp_path, monkeypatch):
    monkeypatch.setattr(mempool_file, "RETRY_SECONDS", 0.01)
    monkeypatch.setattr(mempool_file, "RESTORE_CHUNK_ACTIONS", 2)
    names = ("ada", "bob", "eve", "joe", "kim")
    everything = [register(name) for name in names]
    file = pool_file(tmp_path)
    file.write(kept(*names))
    it.mempool.limits = MempoolLimits(max_actions=3)
    role = it.gateway()
    pool = keeper(role, file)
    await pool.restore()
    assert [entry.action for entry in it.mempool] == everything[:3]
    assert [one.action for one in file.load()] == everything
    it.tasks.create_task(pool.run())
    # A shutdown at this point saves both the admitted actions and the remaining ones, in order.
    await pool.save()
    assert [one.action for one in file.load()] == everything
    it.mempool.remove([register("ada").action_id, register("bob").action_id])
    await eventually(lambda: not file.path.exists())
    assert [entry.action for entry in it.mempool] == everything[2:]


async def test_the_source_age_and_ownership_of_actions_survive_a_restart(tmp_path, monkeypatch):
    file = pool_file(tmp_path)
    set_gateway_clock(monkeypatch, "unix_ms", lambda: 1234)
    async with rig(tmp_path / "one") as it:
        role = it.gateway()
        await role.submit([register("ada")], source="192.0.2.1")
        it.mempool.add(register("bob"), source="peer x", now_ms=gateway_module.monotonic_ms() - 5_000)
        first = keeper(role, file)
        await first.restore()
        await first.save()
    ada, bob = file.load()
    assert (ada.action, ada.source, ada.own) == (register("ada"), "client 192.0.2.1", True)
    assert (bob.action, bob.source, bob.own) == (register("bob"), "peer x", False)
    assert 5_000 <= bob.waited_ms < 65_000
    assert ada.accepted_at_ms == 1234
    monkeypatch.setattr(gateway_module, "REPEAT_SECONDS", 0.02)
    set_gateway_clock(monkeypatch, "unix_ms", lambda: 5678)
    async with rig(tmp_path / "two") as it:
        role = it.gateway()
        await keeper(role, file).restore()
        assert list(role._own_actions) == [register("ada").action_id]
        assert list(it.mempool)[1].since_ms <= gateway_module.monotonic_ms() - 5_000
        assert from_source(it.mempool, "peer x") == 1
        assert (await role.receipt(register("ada").action_id)).accepted_at_ms == 1234, "not the time of the restart"


async def test_save_does_nothing_before_a_restore_and_logs_a_full_disk(tmp_path, caplog, monkeypatch, text_snapshot):
    file = pool_file(tmp_path)
    file.write(kept("ada"))
    async with rig(tmp_path) as it:
        role = it.gateway()
        await keeper(role, file).save()
        assert [one.action for one in file.load()] == [register("ada")]
        pool = keeper(role, file)
        await pool.restore()

        def refuse(_kept: object) -> None:
            raise OSError(28, "No space left on device")

        monkeypatch.setattr(file, "write", refuse)
        await pool.save()
    assert [record.msg for record in caplog.records if record.levelname == "WARNING"] == text_snapshot


async def test_gossip_that_arrives_while_the_node_is_starting_is_not_lost(it):
    starting = dataclasses.replace(it.gateway(), network=await it.peer("restarted"))
    await it.network.publish(topic(it.chain.genesis.world_id, "action"), encode(Actions((register("ada"),))))
    starting.start(it.tasks)
    await eventually(lambda: register("ada").action_id in it.mempool)
