"""Tests of the parties of a shared world: safety properties, automatic changes, and changes that need approval."""

import asyncio
import base64
import dataclasses
import functools
import itertools
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from agentworld_cli.app import app
from agentworld_cli.commands import governance
from agentworld_client.nodes.status import IN_SYNC, MemberSeen, NodeStatus, in_step
from agentworld_control.backend import SignedDocuments
from agentworld_control.party import build_invitation
from agentworld_core.errors import HashMismatch, InvalidField, TimedOut, WrongWorld
from agentworld_core.ledger.genesis import genesis_hash
from agentworld_core.membership.directory import DirectoryChanges, find_member, key_entry, next_directory, with_keys
from agentworld_core.membership.drafts import DRAFT_LIFETIME_MS
from agentworld_core.membership.parties import address_of, governance_keys, removal_changes, with_party_labels
from agentworld_core.membership.party_cards import CARD, INVITATION
from agentworld_core.messages import Member, Revocation
from agentworld_core.planning.genesis import build_shared_genesis, check_shared_genesis
from agentworld_core.planning.rollout import PARTY_TURN_MS, wait_for_other_parties
from agentworld_core.signing import add_signature
from agentworld_node.config_files import read_peers
from agentworld_supervisor import reconciler
from agentworld_supervisor.manifests import RefusedManifests
from tests.unit.control.parties import FOUR, Party, SharedChain, SharedClient, SharedWorld, governance_of, key_of, party
from tests.unit.core.membership.worlds import signer
from tests.unit.supervisor.fakes import OneMachine, declared, resource, settled_machine
from tests.unit.supervisor.fakes import world as own_world

INITIAL_MEMBERS = {f"{name}-0": [1] for name in FOUR}
SHORT_OVERLAP: dict[str, Any] = {"rotation": {"overlap": "1s"}}


async def start_world(folder: Path, monkeypatch: pytest.MonkeyPatch, names: tuple[str, ...] = FOUR) -> SharedWorld:
    started = SharedWorld(folder, names)
    monkeypatch.setattr(reconciler, "unix_ms", lambda: started.now_ms)
    await started.rounds(2)
    return started


@pytest.fixture
async def world(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> SharedWorld:
    return await start_world(tmp_path, monkeypatch)


def cards(folder: Path, **replicas: int) -> list[Any]:
    return [Party(folder / name, SharedChain(), party(name, count)).card() for name, count in replicas.items()]


def founded(given: list[Any], threshold: int | None = None) -> Any:
    return build_shared_genesis(
        declared(party("aurora")).world, given, threshold=threshold, created_at_ms=1, modules=()
    )


async def world_with_external_validator(folder: Path) -> tuple[OneMachine, Member]:
    """Return a single-owner world whose membership directory was edited to add a validator that runs elsewhere."""
    machine = await settled_machine(folder, own_world(3))
    key, current = key_entry(signer("guest").public_key, 1), machine.chain.current
    guest = Member(member_id="guest", peer_id="elsewhere", keys=(key,), weight=1, roles=("validator",))
    proposed = next_directory(current, DirectoryChanges(members=[*current.members, guest]), now_ms=1)
    machine.chain.submit(add_signature(proposed, machine.home.signers("aurora-governance")[1]))
    await machine.passes(8)
    return machine, guest


# Safety properties


async def test_party_creates_no_key_for_a_validator_that_it_does_not_run(world, tmp_path, text_snapshot):
    with pytest.raises(RefusedManifests) as caught:
        world["ada"].edit(resource("Validator", "mine", world="ada", validatorId="bo-0"))
    assert "bo-0" in str(caught.value)
    assert str(caught.value) == text_snapshot
    # A second supervisor uses the name of an existing party.
    other = world.join("twin", party("bo"))
    await world.rounds()
    assert list(other.home.signers("bo-0")) == [1]
    text = other.condition("Degraded")[1]
    assert "--replace" in text
    assert text == text_snapshot
    assert (len(world.chain.directories), world.chain.board) == (1, {})

    machine, guest = await world_with_external_validator(tmp_path / "one")
    machine.edit(resource("Validator", "guest", world="aurora", suspend=True))
    state = await machine.passes(8)
    assert find_member(machine.chain.current, "guest") == guest
    assert not machine.home.signers("guest")
    text = state.problems[0]
    assert "agentworld governance prepare remove guest" in text
    assert text == text_snapshot


async def test_validators_of_others_are_not_removed_for_being_absent_from_the_manifest(world, tmp_path):
    await world.rounds()
    assert (world.members, world.chain.board) == (INITIAL_MEMBERS, {})
    assert all(home.base.settled and home.base.voting == 4 for home in world.parties.values())

    machine, guest = await world_with_external_validator(tmp_path / "one")
    assert find_member(machine.chain.current, "guest") == guest
    machine.edit(own_world(4))
    await machine.passes(8)
    assert len(machine.chain.current.members) == 5


async def test_no_single_party_can_reach_the_quorum_or_the_governance_threshold(world, tmp_path, text_snapshot):
    with pytest.raises(InvalidField) as caught:
        founded(cards(tmp_path, solo=1))
    assert "solo" in str(caught.value)
    assert "1 of 1" in str(caught.value)
    assert str(caught.value) == text_snapshot
    with pytest.raises(InvalidField) as caught:
        founded(cards(tmp_path, big=3, small=1))
    assert "big" in str(caught.value)
    assert "3 of 4" in str(caught.value)
    assert str(caught.value) == text_snapshot
    with pytest.raises(InvalidField) as caught:
        founded(cards(tmp_path, one=1, two=1, three=1), threshold=1)
    assert str(caught.value) == text_snapshot
    second_key = [*world.chain.current.governance, key_entry(signer("ada's second").public_key, 1)]
    for draft in (
        world.admitting(cards(tmp_path, giant=9)[0]),
        world.draft(DirectoryChanges(governance_threshold=1)),
        world.draft(DirectoryChanges(governance=second_key)),
    ):
        with pytest.raises(InvalidField):
            draft.signed(world["ada"].signer)
        # If it is gossiped anyway, no other party may present it to its administrator for signing.
        world.chain.offer(add_signature(draft.document, world["ada"].signer))
    world["ada"].edit(party("ada", 7))
    await world.rounds()
    text = world["ada"].condition("Degraded")[1]
    assert "ada" in text
    assert "7 of 10" in text
    assert text == text_snapshot
    assert (world.members, world["bo"].waiting()) == (INITIAL_MEMBERS, [])


async def test_private_keys_never_leave_their_party(world):
    world["ada"].edit(key_of("ada", generation=2), governance_of("ada", generation=2))
    seeds = {one.seed for one in (*world["ada"].home.all_signers(), world["ada"].home.identity("ada-0"))}
    texts = {CARD: world["ada"].card().text(), INVITATION: build_invitation(world.chain.current, world.pinned).text()}
    words = [text.removeprefix(prefix).upper() for prefix, text in texts.items()]
    sent = [base64.b32decode(word + "=" * (-len(word) % 8)) for word in words]
    for _ in range(12):
        await world.rounds(1)
        seeds |= {one.seed for one in world["ada"].home.all_signers()}
        sent += [path.read_bytes() for path in world["bo"].home.folder.rglob("*") if path.is_file()]
        sent += world["ada"].home.unsigned().values()
    assert len(seeds) == 5
    assert any(world["ada"].signer.public_key in data for data in sent)
    assert not [seed for seed in seeds for data in sent if seed in data or seed.hex().encode() in data]


async def test_party_accepts_only_the_pinned_genesis_and_never_creates_one(tmp_path, text_snapshot):
    world = SharedWorld(tmp_path)
    check_shared_genesis(world.genesis, world_id="aurora", pinned=world.pinned)
    with pytest.raises(HashMismatch):
        check_shared_genesis(SharedWorld(tmp_path / "again").genesis, world_id="aurora", pinned=world.pinned)
    with pytest.raises(WrongWorld):
        check_shared_genesis(world.genesis, world_id="borealis", pinned=world.pinned)
    alone = Party(tmp_path / "alone", SharedChain(), party("alone"))
    with pytest.raises(InvalidField) as caught:
        alone.restart()
    assert str(caught.value) == text_snapshot


async def test_genesis_of_a_single_owner_world_is_rejected_as_a_shared_one(tmp_path, text_snapshot):
    genesis = OneMachine(tmp_path, declared(own_world(4))).home.genesis()
    with pytest.raises(InvalidField) as caught:
        check_shared_genesis(genesis, world_id="aurora", pinned=genesis_hash(genesis))
    assert str(caught.value) == text_snapshot


async def test_shared_world_uses_no_lease_and_rejects_a_genesis_with_one(world, text_snapshot):
    assert world.genesis.parameters.leaseless
    assert [config.lease.kind for home in world.parties.values() for config in home.fleet.configs] == ["none"] * 4
    parameters = dataclasses.replace(world.genesis.parameters, leaseless=False)
    leased = dataclasses.replace(world.genesis, parameters=parameters, signatures=())
    for home in world.parties.values():
        leased = add_signature(leased, home.signer)
    with pytest.raises(InvalidField) as caught:
        check_shared_genesis(leased, world_id="aurora", pinned=genesis_hash(leased))
    assert str(caught.value) == text_snapshot


# Changes that the parties sign automatically


async def test_all_parties_rotate_all_keys_concurrently_without_manual_signatures(world):
    for name, home in world.parties.items():
        home.edit(key_of(name, generation=2, **SHORT_OVERLAP), governance_of(name, generation=2))
    await world.rounds(40)
    assert world.members == {f"{name}-0": [2] for name in FOUR}
    assert governance_keys(world.chain.current) == {name: home.signer.key_id for name, home in world.parties.items()}
    assert all(home.base.settled and not home.waiting() for home in world.parties.values())


@pytest.mark.parametrize("kind", ["validator", "governance"])
async def test_party_revokes_its_own_key_and_gets_a_new_one(world, kind):
    home = world["bo"]
    name, manifest = ("bo-0", key_of) if kind == "validator" else ("bo-governance", governance_of)
    stolen = home.home.signers(name)[1].key_id
    home.edit(manifest("bo", revoked=[{"keyId": stolen, "reason": "stolen", "at": "2001-01-01T00:00:00Z"}]))
    await world.rounds(20)
    assert [item.key_id for item in world.chain.current.revoked] == [stolen]
    assert list(home.home.signers(name)) == [2]
    assert all(home.base.settled for home in world.parties.values())


def revoke(home: Party) -> str:
    """Revoke the first key of a party's validator, and return the key id."""
    stolen = home.home.signers(f"{home.name}-0")[1].key_id
    home.edit(key_of(home.name, revoked=[{"keyId": stolen}]))
    return stolen


async def test_concurrent_revocations_by_all_parties_keep_the_quorum(world):
    stolen = [revoke(home) for home in world.parties.values()]
    await world.rounds(30)
    assert [item.key_id for item in world.chain.current.revoked] == sorted(stolen)
    assert world.members == {name: [2] for name in INITIAL_MEMBERS}


async def test_revocation_is_signed_again_if_a_signing_key_retires_before_it_is_listed(world):
    world["bo"].edit(key_of("bo", generation=2, **SHORT_OVERLAP))
    first, keys = world["bo"].home.signers("bo-0")[1].key_id, [world[name].signer for name in ("ada", "bo", "cy")]
    world["ada"].edit(governance_of("ada", generation=2))
    await world.rounds(20)
    statement = functools.reduce(add_signature, keys, Revocation("aurora", first, "stolen", world.now_ms, "bo-0", ()))
    for name in INITIAL_MEMBERS:
        world.chain.revoked.setdefault(name, {})[first] = statement
    # Only ada has stored the revocation while its signers were valid, so only ada can still verify it.
    world["ada"].home.save_signed(SignedDocuments(revocations={first: statement}))
    world["ada"].edit(key_of("ada", generation=2, **SHORT_OVERLAP))
    await world.rounds()
    assert world.members["ada-0"] == [2], "it proposes nothing that the others cannot check"
    world["bo"].edit(key_of("bo", generation=2, revoked=[{"keyId": first}], **SHORT_OVERLAP))
    await world.rounds()
    assert [item.key_id for item in world.chain.current.revoked] == [first]


async def test_signed_removal_survives_a_revocation_and_the_removed_party_reports_it(world, text_snapshot):
    world["ada"].sign(world.removing("di"))
    revoke(world["bo"])
    await world.rounds(20)
    for name in ("bo", "cy"):
        world[name].sign(*world[name].waiting())
    await world.rounds()
    assert list(world.members) == ["ada-0", "bo-0", "cy-0"]
    assert [home.waiting() for home in world.parties.values()] == [[]] * 4
    assert world["di"].condition("Progressing")[1] == text_snapshot


async def test_new_address_of_a_party_is_used_by_the_others_after_a_restart(world):
    world["cy"].edit(party("cy", port=4002))
    await world.rounds()
    assert address_of(find_member(world.chain.current, "cy-0")) == "cy.example:4002"
    world["ada"].restart()
    peers = read_peers(world["ada"].home.peers_file, own="")
    assert [peer.addresses for peer in peers if peer.node_id == "cy-0"] == [("cy.example:4002",)]


def overreaching_drafts(world: SharedWorld) -> dict[str, Any]:
    """Return documents that ada might present as her own change although they affect other parties."""
    current, new = world.chain.current, key_entry(signer("new").public_key, 2)
    ada, bo, *rest = current.members
    theirs = governance_keys(current)["bo"]

    def revoking(key_id: str) -> Revocation:
        return Revocation("aurora", key_id, "", revoked_at_ms=world.now_ms, requester_id="ada", signatures=())

    changes = {
        "another's key": DirectoryChanges(members=with_keys(current, "bo-0", [new])),
        "another's address": DirectoryChanges(
            members=[ada, with_party_labels(bo, governance=theirs, address="a:1"), *rest]
        ),
        "more weight": DirectoryChanges(members=[dataclasses.replace(ada, weight=2), bo, *rest]),
        "the threshold": DirectoryChanges(governance_threshold=2),
        "the fault model": DirectoryChanges(fault_model="Crash"),
        "another's governance key as hers": DirectoryChanges(
            members=with_keys(current, "ada-0", [*ada.keys, *(k for k in current.governance if k.key_id == theirs)])
        ),
    }
    own = world.draft(DirectoryChanges(members=with_keys(current, "ada-0", [*ada.keys, new]))).document
    return {name: world.draft(change).document for name, change in changes.items()} | {
        "a delay": dataclasses.replace(own, activation_delay=1024),
        "a removal": world.removing("bo").document,
        "the revocation of another's key": revoking(bo.keys[0].key_id),
        "the revocation of a key to come": revoking(new.key_id),
    }


async def test_drafts_that_affect_other_parties_are_not_signed_automatically(world):
    tried = overreaching_drafts(world)
    for document in tried.values():
        world.chain.offer(add_signature(document, world["ada"].signer))
    await world.rounds(3)
    signed = {name: len(world.chain.board[document][0].signatures) for name, document in tried.items()}
    assert signed == dict.fromkeys(signed, 1)
    assert world["bo"].waiting()
    assert world["bo"].condition("Degraded")[0] == "AsExpected"
    world.chain.silent.add("ada-0")
    await world.rounds(6)
    assert not world["bo"].waiting(), "nobody offers them any more"


async def test_paused_party_signs_nothing(world, text_snapshot):
    for name in ("cy", "di"):
        world[name].edit(party(name, paused=True))
    world["ada"].edit(key_of("ada", generation=2))
    await world.rounds()
    assert world.members == INITIAL_MEMBERS
    assert world["ada"].condition("Progressing")[1] == text_snapshot


# Changes that administrators must sign


async def test_each_pending_draft_is_reported_with_the_command_that_signs_it(world):
    drafts = {"ada": world.removing("di"), "bo": world.removing("ada")}
    for name, draft in drafts.items():
        world[name].sign(draft)
    await world.rounds(2)
    told = world["cy"].condition("Progressing")[1].split("; ")
    for draft, other in itertools.permutations(drafts.values()):
        (says,) = [part for part in told if part.endswith(draft.file_name)]
        assert (says.count(draft.title), other.file_name in says) == (1, False)


async def test_pending_draft_outlasts_a_timeout_of_the_listing_and_expires_without_signatures(world, monkeypatch):
    async def silent(_self: SharedClient) -> None:
        raise TimedOut("no answer")

    world["ada"].sign(world.removing("di"))
    await world.rounds()
    assert all(len(home.waiting()) == 1 for home in world.parties.values())
    (draft,) = world["bo"].waiting()
    with monkeypatch.context() as patch:
        patch.setattr(SharedClient, "drafts", silent)
        world["bo"].restart()
        await world.rounds(2)
    assert world["bo"].waiting() == [draft]
    world.now_ms += DRAFT_LIFETIME_MS
    await world.rounds(2)
    assert not any(home.waiting() for home in world.parties.values())


async def test_draft_submitted_without_a_quorum_reaches_the_other_parties_later(world, tmp_path, monkeypatch):
    draft, file = world.removing("di").signed(world["ada"].signer), tmp_path / "remove.cbor"
    file.write_bytes(draft.encode())
    monkeypatch.setattr(governance, "world_dir_for_gateway", lambda _gateway: world["ada"].home.folder)
    monkeypatch.setattr(governance, "GatewayClient", lambda _at: nullcontext(SharedClient("ada-0", world.chain)))
    world.chain.behind.update(INITIAL_MEMBERS)
    done = await asyncio.to_thread(CliRunner().invoke, app, ["governance", "submit", str(file)])
    assert done.exit_code == 0, done.output
    await world.rounds(6)
    world.chain.behind.clear()
    await world.rounds(2)
    assert [one.document for one in world["bo"].waiting()] == [draft.document]


async def test_missing_signers_are_listed_and_only_they_are_asked_to_sign(world, text_snapshot):
    draft = world.admitting(world.join("eve").card())
    text = draft.missing()
    assert "ada, bo, cy, di" in text
    assert "eve" in text
    assert text == text_snapshot
    world["ada"].sign(draft)
    await world.rounds(2)
    assert ["Next:" in world[name].condition("Progressing")[1] for name in ("ada", "bo")] == [False, True]


async def test_new_party_is_admitted_once_the_threshold_has_signed_and_it_is_in_sync(world):
    eve = world.join("eve")
    world.chain.behind.add("eve-0")
    world["ada"].sign(world.admitting(eve.card()))
    for name in ("bo", "cy"):
        await world.rounds(2)
        assert "governance sign" in world[name].condition("Progressing")[1]
        world[name].sign(*world[name].waiting())
    await world.rounds()
    assert world.members == INITIAL_MEMBERS
    assert eve.condition("Progressing")[0] == "NotAdmitted"
    world.chain.behind.clear()
    await world.rounds()
    assert world.members == INITIAL_MEMBERS | {"eve-0": [1]}
    assert all(home.base.settled and home.base.voting == 5 for home in world.parties.values())


async def test_pending_removal_survives_rotations_and_the_leaving_party_cannot_void_it(world, text_snapshot):
    world["ada"].sign(world.removing("di"))
    world["di"].edit(key_of("di", generation=2, **SHORT_OVERLAP))
    world["ada"].edit(governance_of("ada", generation=2))
    await world.rounds(20)
    assert world.members["di-0"] == [2]
    world["bo"].sign(*world["bo"].waiting())
    await world.rounds(2)
    world["di"].edit(key_of("di", generation=3, **SHORT_OVERLAP))
    await world.rounds()
    assert world.members["di-0"] == [2]
    world["cy"].sign(next(draft for draft in world["cy"].waiting() if len(draft.document.members) == 3))
    await world.rounds()
    assert list(world.members) == ["ada-0", "bo-0", "cy-0"]
    assert world["di"].condition("Progressing")[0] == "NotAdmitted"
    assert world["ada"].condition("FaultTolerant")[1] == text_snapshot


async def test_leaving_party_cannot_void_its_removal_with_a_rotation_that_it_has_not_signed(tmp_path, monkeypatch):
    world = await start_world(tmp_path, monkeypatch, (*FOUR, "eve"))
    world["ada"].sign(world.removing("eve"))
    await world.rounds(2)
    # Three parties sign eve's rotation automatically, because it affects only her. She submits it without a signature
    # of her old key.
    new, current = signer("eve's next"), world.chain.current
    members = [*current.members[:4], with_party_labels(current.members[4], governance=new.key_id, address="")]
    keys = [*removal_changes(current, ["eve"]).governance, key_entry(new.public_key, 2)]
    rotation = world.draft(DirectoryChanges(members=members, governance=keys)).document
    for one in (new, *(world[name].signer for name in FOUR[1:])):
        rotation = add_signature(rotation, one)
    world.chain.submit(rotation)
    await world.rounds(3)
    assert world.chain.current.epoch == 2
    assert [len(draft.document.members) for draft in world["bo"].waiting()] == [4]


async def test_replayed_admission_does_not_readmit_a_removed_party(world):
    admission = world.admitting(world.join("eve").card())
    for make in (lambda: admission, lambda: world.removing("eve")):
        draft = make()
        for name in FOUR:
            world[name].sign(draft)
        await world.rounds()
    for name in FOUR:
        world[name].sign(admission)  # Anyone with write access to the data directory may have kept a copy.
    await world.rounds()
    assert (world.members, len(world.chain.directories)) == (INITIAL_MEMBERS, 3)


def replacing(world: SharedWorld, card: Any, *also: str) -> Any:
    """Return a draft that replaces the card's party with the card, and removes the parties in ``also``."""
    rest = removal_changes(world.chain.current, [card.party, *also])
    members, keys = [*rest.members, *card.members], [*rest.governance, card.governance]
    return world.draft(DirectoryChanges(members=members, governance=keys))


async def test_compromised_party_is_replaced_although_the_attacker_keeps_rotating(world):
    new = world.join("new", party("di"))
    world["ada"].sign(replacing(world, new.card()))
    world["di"].edit(key_of("di", generation=2, **SHORT_OVERLAP))
    await world.rounds()
    for name in ("bo", "cy"):
        world[name].sign(*(draft for draft in world[name].waiting() if draft.may_sign(new.signer.key_id)))
    await world.rounds()
    assert governance_keys(world.chain.current)["di"] == new.signer.key_id
    new.edit(governance_of("di", generation=2))
    await world.rounds()
    assert new.base.settled
    assert not world["ada"].waiting(), "it is done, and not carried over once more"


async def test_automatic_signature_of_a_new_party_does_not_count_as_its_approval(tmp_path, monkeypatch):
    world = await start_world(tmp_path, monkeypatch, ("ada", "bo", "cy"))
    new = world.join("new", party("cy"))
    world["ada"].sign(replacing(world, new.card(), "bo"))
    await world.rounds(3)
    honest = replacing(world, new.card())
    for name in ("ada", "bo"):
        world[name].sign(honest)
    await world.rounds()
    assert governance_keys(world.chain.current)["cy"] == new.signer.key_id
    assert list(world.members) == ["ada-0", "bo-0", "cy-0"]
    assert not new.waiting()


async def test_weight_change_carried_over_a_rotation_does_not_restore_the_old_key(world):
    ada, *rest = world.chain.current.members
    world["bo"].sign(world.draft(DirectoryChanges(members=[dataclasses.replace(ada, weight=2), *rest])))
    world["ada"].edit(key_of("ada", generation=2, **SHORT_OVERLAP))
    await world.rounds()
    (draft,) = world["cy"].waiting()
    assert draft.document.members[0] == dataclasses.replace(world.chain.current.members[0], weight=2)
    assert world.members["ada-0"] == [2]


async def test_adding_a_validator_needs_manual_signatures_and_does_not_block_a_rotation(world):
    world["ada"].edit(party("ada", 2), key_of("ada", generation=2, **SHORT_OVERLAP))
    await world.rounds(20)
    assert world.members == INITIAL_MEMBERS | {"ada-0": [2]}
    for name in ("bo", "cy"):
        world[name].sign(*world[name].waiting())
    await world.rounds()
    assert world.members == INITIAL_MEMBERS | {"ada-0": [2], "ada-1": [1]}


# Status and rolling restarts


async def test_status_reports_the_quorum_across_all_parties(world, text_snapshot):
    ada = world["ada"]
    world.chain.silent.add("di-0")
    await world.rounds(2)
    assert (ada.base.phase, ada.base.voting, ada.base.problems) == ("Running", 3, ())
    assert ada.condition("FaultTolerant")[0] == "OthersAway"
    assert [(item.party, item.phase) for item in ada.base.others] == [
        ("bo", "Voting"),
        ("cy", "Voting"),
        ("di", "Away"),
    ]
    world.chain.silent.add("cy-0")
    await world.rounds(2)
    assert ada.condition("QuorumAvailable")[0] == "QuorumLost"
    text = ada.condition("QuorumAvailable")[1]
    assert "cy-0, di-0" in text
    assert text == text_snapshot


def test_a_connected_member_is_in_sync_only_if_a_node_reports_that():
    status = NodeStatus(sync_state=IN_SYNC, connected_peers=("peer-of-bo",))
    assert in_step([status]) == []
    members = (MemberSeen(node_id="bo-0", connected=True), MemberSeen(node_id="cy-0", connected=True, in_step=True))
    assert in_step([dataclasses.replace(status, members=members)]) == ["cy-0"]


async def test_validator_restarts_only_in_its_turn_and_while_no_other_is_unreachable(world, text_snapshot):
    ada, round_ms = world["ada"], 4 * PARTY_TURN_MS
    world.now_ms += round_ms - world.now_ms % round_ms
    world.chain.silent.add("di-0")
    ada.edit(party("ada", mempool={"maxActions": 5000}))
    await world.rounds(3)
    (note,) = [note for note in ada.base.notes if "ada-0" in note and "quorum" in note]
    assert note == text_snapshot
    world.chain.silent.clear()
    world.now_ms += PARTY_TURN_MS
    await world.rounds(3)
    assert (ada.fleet.history, ada.base.settled) == (["start ada-0"], False)
    world.now_ms += 3 * PARTY_TURN_MS
    await world.rounds(3)
    assert ada.fleet.history == ["start ada-0", "stop ada-0", "start ada-0"]


def test_restart_turns_of_parties_are_30_seconds_apart_despite_a_minute_of_clock_skew(tmp_path):
    present, directory = list(INITIAL_MEMBERS), SharedWorld(tmp_path).genesis.directory
    seconds = range(2 * 4 * PARTY_TURN_MS // 1000)
    begins = {
        name: [
            at for at in seconds if wait_for_other_parties(directory, name, present=present, now_ms=at * 1000) is None
        ]
        for name in present
    }
    assert all(begins.values())
    apart = [abs(one - other) for a in present for b in present if a < b for one in begins[a] for other in begins[b]]
    assert min(apart) >= 60 + 30
