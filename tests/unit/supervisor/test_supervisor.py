"""How the supervisor applies manifests: convergence, notices and refusals."""

import json

import pytest
from obstore.store import MemoryStore

from agentworld_cli.commands.up import up
from agentworld_core.errors import InvalidField, NotAvailable
from agentworld_supervisor.manifests import RefusedManifests, parse_documents
from agentworld_supervisor.reconciler import ReconcileResult
from agentworld_supervisor.supervisor import Supervisor
from tests.integration.buckets import SECRET
from tests.unit.control.parties import SharedWorld, party
from tests.unit.supervisor.fakes import OneMachine, declared, key, settled_machine, world

pytestmark = pytest.mark.quick


async def test_manifests_applied_during_a_reconcile_are_not_reported_as_converged(tmp_path, monkeypatch):
    machine = OneMachine(tmp_path, declared(world(1)))
    settled = await machine.settle()
    supervisor = Supervisor(tmp_path)
    supervisor._declared, supervisor._poller, supervisor.state = machine.declared, machine.poller, settled
    await supervisor._reconcile(machine.driver, machine.fleet)
    assert supervisor.state.settled

    run_once = machine.driver.run_once

    async def interrupted() -> ReconcileResult:
        seen = await run_once()
        supervisor.apply(parse_documents([("more.yaml", world(2))]).manifests)
        return seen

    monkeypatch.setattr(machine.driver, "run_once", interrupted)
    await supervisor._reconcile(machine.driver, machine.fleet)
    assert not supervisor.state.settled


async def test_revoking_an_unknown_key_returns_a_notice(tmp_path, text_snapshot):
    machine = await settled_machine(tmp_path, world(1))
    supervisor = Supervisor(tmp_path)
    supervisor._declared, supervisor._directory = machine.declared, machine.chain.current
    held = machine.home.ring("aurora-0").active_key_id
    for key_id, told in ((held, False), ("ab" * 16, True)):
        given = parse_documents([("more.yaml", key(revoked=[{"keyId": key_id}]))]).manifests
        notices = supervisor.apply(given, dry_run=True).notices
        assert any(key_id in notice for notice in notices) is told
        assert [notice for notice in notices if key_id in notice] == text_snapshot


@pytest.mark.parametrize("rules", [{"rules": 1}, {}], ids=["older", "new"])
async def test_missing_libp2p_is_an_error_only_if_requested(tmp_path, monkeypatch, rules):
    await OneMachine(tmp_path, declared(world(1, genesis=rules))).settle()
    monkeypatch.setattr("agentworld_util.extras.find_spec", lambda name: None if name == "libp2p" else name)

    def notices(**network: bool) -> str:
        given = parse_documents([("world.yaml", world(1, genesis=rules, network=network))]).manifests
        return " ".join(Supervisor(tmp_path, port=0).apply(given, dry_run=True).notices)

    assert "libp2p" not in notices()
    assert "libp2p" not in notices(libp2p=False)
    with pytest.raises(RefusedManifests, match=r"spec.network.libp2p: libp2p is not installed.*--no-deps libp2p=="):
        notices(libp2p=True)


def test_spec_restore_on_a_new_world_is_refused_and_points_to_the_restore_command(tmp_path, text_snapshot):
    given = parse_documents([("world.yaml", world(1, restore={"height": 4}))]).manifests
    with pytest.raises(InvalidField, match=r"spec.restore: .*`agentworld restore`") as caught:
        Supervisor(tmp_path).preview(given)
    assert str(caught.value) == text_snapshot


@pytest.mark.slow
async def test_spec_restore_is_ignored_for_an_existing_world(tmp_path):
    await settled_machine(tmp_path, world(1))
    Supervisor(tmp_path, port=0).preview(parse_documents([("w.yaml", world(1, restore={"height": 4}))]).manifests)
    other = parse_documents([("w.yaml", world(1, restore={"genesisHash": "ab" * 32}))]).manifests
    assert "GenesisMismatch" in " ".join(Supervisor(tmp_path, port=0).preview(other).notices)


@pytest.mark.real_time  # The object store uses its own threads.
async def test_if_missing_create_starts_a_local_world_only_if_the_bucket_is_known_to_have_none(tmp_path, monkeypatch):
    class Started(Exception):
        pass

    def ready(_: object) -> None:
        raise Started

    store = MemoryStore()
    monkeypatch.setattr("obstore.store.S3Store", lambda *_, **__: store)
    bucket = {"bucket": "worlds", "endpoint": "http://127.0.0.1:1", "secretRef": {"name": "s3"}}
    manifest = world(1, storage={"objectStore": bucket}, restore={"ifMissing": "Create"})
    given = parse_documents([("w.yaml", manifest), ("s3.yaml", SECRET)])
    with pytest.raises(NotAvailable, match="no usable credentials"):
        await Supervisor(tmp_path / "first", port=0).run(given.manifests, ready=ready)
    with pytest.raises(Started):
        await Supervisor(tmp_path / "first", port=0).run(given.manifests, secrets=given.secrets, ready=ready)
    store.put(f"{'ab' * 32}/keys/1.age", b"")
    with pytest.raises(InvalidField, match=f"former world of this name: {'ab' * 32}.*`agentworld restore`"):
        await Supervisor(tmp_path / "second", port=0).run(given.manifests, secrets=given.secrets, ready=ready)
    assert not list((tmp_path / "second").glob("keys/*"))


@pytest.mark.slow
@pytest.mark.parametrize("damage", [b"", None], ids=["empty", "missing"])
async def test_manifests_that_replace_lost_ones_cannot_remove_validators_or_keys(tmp_path, damage):
    first = declared(world(4), key("first-key"))
    machine = OneMachine(tmp_path, first)
    await machine.settle()
    stored = tmp_path / "world.json"
    stored.unlink(missing_ok=True) if damage is None else stored.write_bytes(damage)

    for wrong, told in ((world(1), "remove aurora-1, aurora-2, aurora-3"), (world(4), "MembershipKey first-key")):
        with pytest.raises(RefusedManifests, match=told):
            Supervisor(tmp_path).preview(parse_documents([("again.yaml", wrong)]).manifests)
    Supervisor(tmp_path, port=0).preview(first.items)


@pytest.mark.parametrize(
    ("address", "warning"),
    [("0.0.0.0:4001", "wildcard address"), ("127.0.0.1:4001", "loopback address"), ("ada.example:4002", "")],
)
def test_a_party_that_moves_to_an_undialable_address_is_warned(tmp_path, address, warning):
    shared = SharedWorld(tmp_path)
    supervisor = Supervisor(shared["ada"].home.folder)
    moved = party("ada", join={"genesisHash": shared.pinned, "addresses": [address]})
    supervisor._declared, supervisor._directory = declared(party("ada", pinned=shared.pinned)), shared.genesis.directory
    notices = supervisor.apply(parse_documents([("world.yaml", moved)]).manifests, dry_run=True).notices
    assert [warning in notice for notice in notices if address in notice] == ([True] if warning else [])


def test_up_that_refers_to_the_restore_command_leaves_the_directory_free_for_it(tmp_path):
    (tmp_path / "w.yaml").write_text(json.dumps(world(1, restore={})))
    with pytest.raises(InvalidField, match="`agentworld restore`"):
        up(filename=[tmp_path / "w.yaml"], data=tmp_path / "data", port=0, detach=True)
    assert not (tmp_path / "data").exists()
