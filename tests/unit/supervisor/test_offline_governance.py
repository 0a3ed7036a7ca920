"""With offline governance keys, drafts wait in the directory ``unsigned`` until the key holders have signed them."""

import contextlib
import functools
import shutil
import threading
from pathlib import Path

import pytest

from agentworld_cli.governance.draft_files import write_draft
from agentworld_core.errors import InvalidField
from agentworld_core.membership.drafts import Draft, read_draft
from agentworld_core.messages import Genesis
from agentworld_core.signing import Ed25519Signer
from agentworld_supervisor.desired import DesiredState
from agentworld_supervisor.files import write_file
from agentworld_supervisor.reconciler import WorldReconciler
from agentworld_supervisor.world_dir import WorldDir
from tests.effort import few_of
from tests.unit.supervisor.fakes import Chain, FakeFleet, FakePoller, OneMachine, declared, governance, world
from tests.unit.supervisor.test_reconciler import Killed, kill_at_write

ADA, BOB, EVE = (Ed25519Signer(bytes([number]) * 32) for number in (201, 202, 203))
PEOPLE = {"ada": ADA, "bob": BOB, "eve": EVE}


def wanted(replicas: int = 1) -> DesiredState:
    keys = [governance(name, publicKey=signer.public_key.hex()) for name, signer in PEOPLE.items()]
    return declared(world(replicas, governance={"keys": [*PEOPLE], "threshold": 2}), *keys)


def waiting(folder: Path) -> dict[str, Draft]:
    paths = sorted((folder / "unsigned").glob("*"))
    return {path.name: read_draft(path.read_bytes(), file=str(path)) for path in paths}


def sign(folder: Path, *signers: Ed25519Signer) -> None:
    for name, draft in waiting(folder).items():
        (folder / "unsigned" / name).write_bytes(functools.reduce(Draft.signed, signers, draft).encode())


def begin(folder: Path) -> OneMachine:
    """Create a world with three offline governance keys and a threshold of two, and sign its genesis."""
    home = WorldDir(folder)
    home.prepare()
    fleet = FakeFleet(home)
    driver = WorldReconciler(home, fleet, FakePoller(home, Chain(), fleet), wanted())
    assert isinstance(driver.initialize(), Draft)
    sign(folder, ADA)
    assert isinstance(driver.initialize(), Draft)
    sign(folder, BOB, EVE)
    assert isinstance(driver.initialize(), Genesis)
    return OneMachine(folder, wanted())


@pytest.mark.quick
async def test_a_membership_change_waits_for_two_of_three_signatures_and_reports_how_many_remain(
    tmp_path, text_snapshot
):
    machine = begin(tmp_path)
    await machine.settle()
    assert waiting(tmp_path) == {}
    assert list((tmp_path / "keys").glob("*/g*.pem")) == [tmp_path / "keys" / "aurora-0" / "g1.pem"]
    machine.edit(world(2, governance={"keys": [*PEOPLE], "threshold": 2}))
    state = await machine.passes(4)
    assert machine.chain.offered == []
    (problem,) = state.problems
    assert all(part in problem for part in ("epoch 2", "add aurora-1", "2 more of"))
    assert problem == text_snapshot
    assert f"agentworld governance sign {tmp_path}/unsigned/directory-2.cbor --key KEY" in problem
    sign(tmp_path, ADA)
    # The supervisor is killed, and the next one continues with the same draft.
    machine.restart()
    assert "1 more of" in (await machine.passes(2)).problems[0]
    sign(tmp_path, EVE)
    await machine.settle()
    assert [member.member_id for member in machine.chain.current.members] == ["aurora-0", "aurora-1"]
    assert waiting(tmp_path) == {}


@pytest.mark.parametrize("after_write", few_of([False, True]), ids=["before the write", "after the write"])
@pytest.mark.parametrize("first", few_of(range(3), 1, 1))
async def test_a_supervisor_killed_at_any_write_loses_no_signature(tmp_path, monkeypatch, first, after_write):
    start = begin(tmp_path / "start")
    await start.settle()
    start.edit(world(2, governance={"keys": [*PEOPLE], "threshold": 2}))
    await start.passes(4)
    sign(tmp_path / "start", ADA)
    for number in range(first, 100, 3):
        folder = tmp_path / str(number)
        shutil.copytree(tmp_path / "start", folder)
        chain = Chain()
        chain.directories = list(start.chain.directories)
        machine = OneMachine(folder, start.declared, chain)
        with monkeypatch.context() as patch:
            killed = kill_at_write(patch, number, after_write)
            with contextlib.suppress(Killed):
                await machine.passes(2)
                sign(folder, EVE)
                await machine.settle()
        machine.restart()
        await machine.passes(2)
        if waiting(folder):
            assert "1 more of" in next(iter(waiting(folder).values())).missing(), f"killed at write {number}"
            sign(folder, EVE)
        await machine.settle()
        assert len(chain.directories) == 2, f"killed at write {number}"
        assert waiting(folder) == {}, f"killed at write {number}"
        if not killed():
            break
    else:
        pytest.fail("the signatures never came to their end undisturbed")
    assert number > first, "there were writes to be killed at"


async def test_a_signature_added_during_a_reconcile_is_not_overwritten(tmp_path):
    home = WorldDir(tmp_path)
    home.prepare()
    home.save_unsigned({"directory-2.cbor": b"1", "directory-3.cbor": b"1"}, before={})
    before = home.unsigned()
    (tmp_path / "unsigned" / "directory-2.cbor").write_bytes(b"signed")
    (tmp_path / "unsigned" / "directory-3.cbor").write_bytes(b"signed")
    home.save_unsigned({"directory-2.cbor": b"2"}, before=before)
    assert home.unsigned() == {"directory-2.cbor": b"signed", "directory-3.cbor": b"signed"}


async def test_a_signature_added_while_the_supervisor_writes_the_same_file_is_kept(tmp_path, monkeypatch):
    home = begin(tmp_path).home
    draft = Draft(document=home.genesis())
    signing = threading.Thread(target=write_draft, args=(tmp_path / "unsigned" / draft.file_name, draft))

    def slowly(*given: object, **more: object) -> None:
        signing.start()
        signing.join(0.5)
        write_file(*given, **more)

    monkeypatch.setattr("agentworld_supervisor.world_dir.write_file", slowly)
    home.save_unsigned({draft.file_name: b"without that signature"}, before=home.unsigned())
    signing.join()
    assert home.unsigned() == {draft.file_name: draft.encode()}


async def test_a_new_generation_needs_a_new_public_key(tmp_path, text_snapshot):
    home = WorldDir(tmp_path)
    home.prepare()
    home.record_public_key("ada", 1, ADA.public_key.hex(), asked=1)
    with pytest.raises(InvalidField, match="generation 2 of ada") as caught:
        home.record_public_key("ada", 2, ADA.public_key.hex(), asked=2)
    assert str(caught.value) == text_snapshot
    home.record_public_key("ada", 2, BOB.public_key.hex(), asked=2)
    assert [key.key_id for key in home.ring("ada").generations] == [ADA.key_id, BOB.key_id]
