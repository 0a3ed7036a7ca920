"""Signed membership directories and revocations are accepted once, stored durably and gossiped, despite bad input."""

import asyncio
import dataclasses
import json
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from agentworld_core.codec import decode, encode
from agentworld_core.errors import AgentWorldError, InvalidField, KeyRevoked, StateMismatch, TooLarge
from agentworld_core.ids import protocol, topic
from agentworld_core.membership.directory import EXPIRED, DirectoryChanges, key_entry, next_directory, revoked_key
from agentworld_core.messages import Directory, Revocation
from agentworld_core.set_reconciliation import CELL_BYTES, CompareSet, SetDifference, decode_sketch, unpack_integers
from agentworld_node.ledger.records import REVOCATION
from agentworld_node.membership import service as membership_module
from agentworld_node.membership.service import MembershipRole, SharedRevocations
from agentworld_node.storage.world_file import WorldFile
from agentworld_node.sync.signed_set import TOLERATED_REFUSALS, SetComparison
from agentworld_util import clock
from agentworld_util.clock import monotonic_ms
from tests.unit.core.ledger.chains import Chain
from tests.unit.core.membership.worlds import signed, signer, statement, successor
from tests.unit.node.rig import ME, Rig, rig
from tests.unit.node.running import PATIENCE
from tests.unit.node.sync.peer_sets import offer
from tests.waiting import eventually

DIRECTORIES = topic("aurora", "membership")
COMPARE = protocol("compare_revocations")
REVOCATIONS = topic("aurora", "membership.revoke")
FIRST = Chain().genesis.directory
NEXT = successor(FIRST, DirectoryChanges())
LEAKED = signer("leaked").key_id


@pytest.fixture
async def role(it: Rig) -> MembershipRole:
    return it.membership()


def records(folder: Path, kind: str) -> int:
    with WorldFile.open_read_only(folder / "world.sqlite") as world:
        return len(world.statements(kind))


class TestDirectories:
    async def test_the_next_directory_is_pending_until_a_block_includes_it(self, it, role):
        answer = await role.submit_directory(NEXT)
        assert (answer["epoch"], answer["status"], it.validator.told) == (2, "waiting", 1)
        assert (await role.submit_directory(NEXT))["status"] == "waiting"
        assert it.waiting_directory.get() == NEXT
        await it.commit(directory=NEXT)
        assert it.waiting_directory.get() is None
        assert (await role.submit_directory(NEXT))["status"] == "committed"

    async def test_a_second_directory_for_the_same_epoch_is_refused(self, role, text_snapshot):
        await role.submit_directory(NEXT)
        other = signed(next_directory(FIRST, DirectoryChanges(reason="another"), now_ms=2000), "gov")
        with pytest.raises(StateMismatch) as caught:
            await role.submit_directory(other)
        assert caught.value.field == "epoch"
        assert str(caught.value) == text_snapshot
        with pytest.raises(StateMismatch) as caught:
            await role.submit_directory(dataclasses.replace(FIRST, reason="another"))
        assert caught.value.field == "epoch"
        assert str(caught.value) == text_snapshot

    async def test_refusals_from_the_api_and_from_gossip_are_audited_with_their_reasons(self, it):
        chain = Chain()
        two = successor(FIRST, DirectoryChanges(revoked=[revoked_key(statement(LEAKED, "gov"))]))
        three = successor(two, DirectoryChanges())

        def changed(directory: Directory, by: str = "gov", **changes: object) -> Directory:
            return signed(dataclasses.replace(directory, signatures=(), **changes), by)

        refused = {
            "outdated": FIRST,
            "forked": changed(two, reason="another"),
            "early": changed(three, epoch=4),
            "wrong_world": changed(FIRST, world_id="another"),
            "undoes_revocation": changed(three, revoked=()),
            "expired": changed(three, expires_at_ms=three.issued_at_ms + 1),
            "unsigned": dataclasses.replace(three, reason="by nobody", signatures=()),
            "invalid_signature": dataclasses.replace(three, reason="changed"),
            "unauthorized": changed(three, "eve", reason="by a stranger"),
            "key_revoked": three,
        }
        chain.commit(directory=two)
        role, peer = it.membership(), await it.peer("peer-a")
        await it.apply(*chain.bundles)
        await role.submit_revocation(statement(signer("gov").key_id, "gov"), force=True)
        for reason, proposed in refused.items():
            with pytest.raises(AgentWorldError) as caught:
                await role.submit_directory(proposed, restore=True)
            assert caught.value.reason == reason
        await peer.publish(DIRECTORIES, encode(three))
        await eventually(lambda: it.refused("membership"))
        it.audit.close()
        entries = [json.loads(line) for line in it.audit.lines(0, 64)]
        said = [entry["reason"].split(":")[0] for entry in entries if entry["kind"] == "restore"]
        assert said == list(refused)
        assert entries[-1]["reason"].startswith("key_revoked: ")
        assert entries[-1]["asked_by"] == "peer-a"
        assert LEAKED in {item.key_id for item in it.ledger.directory(None).revoked}

    async def test_the_first_failing_check_determines_the_reason(self, it):
        """Start with a directory that fails every check, and fix one error at a time, in the order of the checks."""
        two = successor(FIRST, DirectoryChanges(revoked=[revoked_key(statement(LEAKED, "gov"))]))
        right = successor(two, DirectoryChanges())
        mortal = dataclasses.replace(right, expires_at_ms=right.issued_at_ms + 1, signatures=())
        wrong = dataclasses.replace(
            mortal, world_id="another", epoch=2, previous_hash="0" * 64, activation_delay=1025, revoked=()
        )
        steps: list[tuple[str, dict[str, object]]] = [
            ("wrong_world", {"signatures": signed(mortal, "eve").signatures}),
            ("forked", {"world_id": right.world_id}),
            ("early", {"epoch": 4}),
            ("forked", {"epoch": right.epoch}),
            ("invalid_field", {"previous_hash": right.previous_hash}),
            ("undoes_revocation", {"activation_delay": right.activation_delay}),
            ("unauthorized", {"revoked": right.revoked}),
            ("unsigned", {"signatures": ()}),
            ("expired", {"signatures": signed(mortal, "gov").signatures}),
            ("key_revoked", {"expires_at_ms": None, "signatures": right.signatures}),
        ]
        role = it.membership()
        await it.commit(directory=two)
        await role.submit_revocation(statement(signer("gov").key_id, "gov"), force=True)
        for reason, mended in steps:
            wrong = dataclasses.replace(wrong, **mended)
            with pytest.raises(AgentWorldError) as caught:
                await role.submit_directory(wrong)
            assert caught.value.reason == reason
        assert wrong == right

    async def test_an_expired_directory_is_dropped_and_refused(self, it, monkeypatch):
        role = it.membership()
        now = 5_000
        monkeypatch.setattr(clock, "unix_ms", lambda: now)
        following = next_directory(FIRST, DirectoryChanges(), now_ms=2000)
        mortal = signed(dataclasses.replace(following, expires_at_ms=6_000), "gov")
        await role.submit_directory(mortal)
        assert it.waiting_directory.get() == mortal
        now = 6_000
        assert it.waiting_directory.get() is None
        with pytest.raises(InvalidField) as caught:
            await role.submit_directory(mortal)
        assert (caught.value.field, caught.value.reason) == ("expires_at_ms", EXPIRED)
        now = 5_000
        it.ledger.chain = dataclasses.replace(it.ledger.chain, time_ms=6_000)
        with pytest.raises(InvalidField) as caught:
            await role.submit_directory(mortal)  # the clock was set back, but the chain's time is past the expiry
        assert (caught.value.field, caught.value.reason) == ("expires_at_ms", EXPIRED)

    async def test_only_verified_directories_are_relayed(self, role):
        forged, old = (dataclasses.replace(one, reason="forged") for one in (NEXT, FIRST))
        later = successor(successor(NEXT, DirectoryChanges()), DirectoryChanges())
        messages = [*map(encode, (forged, later, NEXT, NEXT, forged, old)), b"garbage"]
        relayed = [role._on_directory(f"peer-{number}", message) for number, message in enumerate(messages)]
        assert relayed == [False, False, True, True, False, False, False]

    async def test_a_peer_is_not_banned_for_a_directory_that_expired_by_the_local_clock(self, it):
        it.membership()
        mortal = signed(dataclasses.replace(NEXT, expires_at_ms=NEXT.issued_at_ms + 1, signatures=()), "gov")
        peer = await it.peer("peer-a")
        await peer.publish(DIRECTORIES, encode(mortal))
        await eventually(lambda: it.refused("membership") == {"invalid_field": 1})
        assert it.scores.banned(monotonic_ms()) == []

    async def test_a_sender_of_garbage_is_banned_and_a_gossiped_directory_is_pending_while_its_signer_is_valid(
        self, it
    ):
        role, liar, honest = it.membership(), await it.peer("peer-liar"), await it.peer("peer-honest")
        for _ in range(100):
            await liar.publish(DIRECTORIES, b"garbage")
        await eventually(lambda: it.refused("membership") == {"malformed_encoding": 1})
        for directory in (NEXT, FIRST, NEXT):
            await honest.publish(DIRECTORIES, encode(directory))
        await eventually(lambda: it.waiting_directory.get() == NEXT)
        assert it.refused("membership") == {"malformed_encoding": 1}

        await role.submit_revocation(statement(signer("gov").key_id, "gov"), force=True)
        assert it.waiting_directory.get() is None
        with pytest.raises(KeyRevoked):
            await role.submit_directory(NEXT)

    async def test_a_pending_directory_is_rebroadcast_even_if_it_is_too_large_for_gossip(self, it, monkeypatch):
        monkeypatch.setattr(membership_module, "REPEAT_SECONDS", 0.01)
        role = it.membership()
        tried: list[tuple[str, bytes]] = []

        async def refuse(name: str, payload: bytes) -> None:
            tried.append((name, payload))
            raise TooLarge("too large")

        monkeypatch.setattr(it.network, "publish", refuse)
        assert (await role.submit_directory(NEXT))["status"] == "waiting"
        await eventually(lambda: tried.count((DIRECTORIES, encode(NEXT))) > 3)


class TestRevocations:
    async def test_only_verified_revocations_are_relayed(self, it):
        exchange = it.membership().exchange
        right, forged, strange = statement(LEAKED, "gov"), statement(LEAKED), statement(LEAKED, "eve")

        def relayed(*messages: bytes) -> list[bool]:
            return [exchange._on_gossip(f"peer-{number}", message) for number, message in enumerate(messages)]

        assert relayed(encode(forged), encode(strange), encode(right)) == [False, False, True]
        await eventually(lambda: LEAKED in it.keyring.revocations)
        assert relayed(b"garbage", b"", b"", encode(right), encode(forged)) == [False, False, False, True, False]

    async def test_a_revocation_applies_only_once_durable_even_if_its_caller_is_cancelled(self, tmp_path, monkeypatch):
        async with rig(tmp_path) as it:
            role = it.membership()
            disk = asyncio.Event()
            store = it.ledger.store_revocation

            async def slow(said: Revocation) -> None:
                await disk.wait()
                await store(said)

            monkeypatch.setattr(it.ledger, "store_revocation", slow)
            request = asyncio.create_task(role.submit_revocation(statement(LEAKED, "gov"), force=False))
            await asyncio.sleep(0)
            assert LEAKED not in it.keyring.revocations.key_ids
            request.cancel()
            await asyncio.gather(request, return_exceptions=True)
            disk.set()
            await eventually(lambda: LEAKED in it.keyring.revocations.key_ids)
        assert records(tmp_path, REVOCATION) == 1

    async def test_a_backlog_is_stored_without_forged_revocations_and_those_of_trusted_keys(self, tmp_path):
        async with rig(tmp_path) as it:
            old = [statement(f"{number:032x}", "gov") for number in range(3)]
            others = [statement("ab" * 16, "thief"), statement(signer("gov").key_id, "gov")]
            assert await it.membership().revocations.add_backlog([b"garbage", *map(encode, others + old)]) == 3
            assert it.keyring.revocations.in_order == old
        assert records(tmp_path, REVOCATION) == 3

    async def test_a_revocation_received_from_many_sources_is_stored_once(self, tmp_path):
        async with rig(tmp_path) as it:
            role = it.membership()
            peers = [await it.peer(f"peer-{name}") for name in "abcd"]
            said = encode(statement(LEAKED, "gov"))
            for _ in range(50):
                for peer in peers:
                    await peer.publish(REVOCATIONS, said)
            answers = await asyncio.gather(
                *(role.submit_revocation(statement(LEAKED, "gov"), force=False) for _ in range(20))
            )
            assert len({answer["set_hash"] for answer in answers}) == 1
            await eventually(lambda: LEAKED in it.keyring.revocations.key_ids)
        assert records(tmp_path, REVOCATION) == 1

    async def test_a_submitted_revocation_is_rebroadcast_for_a_limited_time(self, it, role):
        await role.submit_revocation(statement(LEAKED, "gov"), force=False)
        late = await it.peer("peer-late")
        heard: list[bytes] = []
        late.subscribe(REVOCATIONS, lambda _peer, data: heard.append(data))
        await eventually(lambda: len(heard) >= 2)
        await eventually(lambda: not role._repeated)

    async def test_a_gossiped_revocation_is_not_rebroadcast_periodically(self, it):
        role, peer = it.membership(), await it.peer("peer-a")
        heard: list[bytes] = []
        peer.subscribe(REVOCATIONS, lambda _peer, data: heard.append(data))
        await peer.publish(REVOCATIONS, encode(statement(LEAKED, "gov")))
        await eventually(lambda: len(heard) == 1)
        assert not role._repeated

    async def test_a_peer_is_not_banned_for_a_revocation_from_a_newer_epoch(self, it):
        chain, early = Chain(), encode(statement(LEAKED, "new"))
        it.membership()
        peer = await it.peer("peer-a")
        await peer.publish(REVOCATIONS, early)
        await eventually(lambda: it.refused("membership.revoke") == {"unauthorized": 1})
        await peer.publish(REVOCATIONS, encode(statement(signer("other").key_id, "gov")))
        await eventually(lambda: len(it.keyring.revocations) == 1)
        governance = [key_entry(signer("new").public_key, 1)]
        chain.commit(directory=successor(FIRST, DirectoryChanges(governance=governance), "gov", "new"))
        await it.apply(*chain.bundles)
        await peer.publish(REVOCATIONS, early)
        await eventually(lambda: LEAKED in it.keyring.revocations)

    async def test_a_flood_of_forged_revocations_is_cheap_and_does_not_block_honest_peers(self, it):
        it.membership()
        honest = await it.peer("peer-a")
        stolen = dataclasses.replace(statement(LEAKED, "gov"), reason="in the name of governance")
        forged = [encode(stolen), encode(statement(LEAKED, "eve"))]
        for number in range(10_000):
            key_id = f"{number:032x}".encode()
            for liar, payload in zip(("peer-x", "peer-y"), forged, strict=True):
                it.network.receive(REVOCATIONS, liar, payload.replace(LEAKED.encode(), key_id))
            if number % 100 == 0:
                await asyncio.sleep(0)  # let the node process the messages
        while LEAKED not in it.keyring.revocations:
            await honest.publish(REVOCATIONS, encode(statement(LEAKED, "gov")))
            await asyncio.sleep(0)
        assert it.keyring.revocations.key_ids == {LEAKED}
        refused = it.refused("membership.revoke")
        assert refused["invalid_signature"] < 100
        assert refused["unauthorized"] < 10 * TOLERATED_REFUSALS.burst, "the others are dropped unread"

    @pytest.mark.parametrize("payload", [b"", b"garbage", encode(NEXT)])
    async def test_malformed_revocations_are_refused(self, it, payload):
        it.membership()
        liar = await it.peer("peer-liar")
        for _ in range(20):
            await liar.publish(REVOCATIONS, payload)
        await eventually(lambda: sum(it.refused("membership.revoke").values()) == 1)
        assert not it.keyring.revocations.key_ids

    async def test_reconcile_fetches_valid_revocations_that_gossip_missed(self, it):
        role, peer = it.membership(), await it.peer("peer-a")
        offer(peer, SharedRevocations, statement(LEAKED, "gov"), statement(signer("other").key_id, "eve"))
        found = await role.exchange.reconcile("peer-a")
        assert found == SetComparison(in_sync=False, missing=2, merged=1, refused=1)
        assert it.keyring.revocations.key_ids == {LEAKED}, "what proves nothing is not taken from anybody"

    async def test_a_key_revoked_in_a_response_is_invalid_for_the_rest_of_that_response(self, it):
        role, peer = it.membership(), await it.peer("peer-a")
        own = statement(signer("gov").key_id, "gov")
        offer(peer, SharedRevocations, own, statement(LEAKED, "gov"))
        found = await role.exchange.reconcile("peer-a")
        assert found == SetComparison(in_sync=False, missing=2, merged=1, refused=1)
        assert it.keyring.revocations.key_ids == {own.key_id}
        assert it.refused("compare_revocations") == {"key_revoked": 1}

    async def test_a_peer_that_does_not_compare_sets_or_answers_garbage_is_not_in_sync(self, it):
        role, peer = it.membership(), await it.peer("peer-a")
        peer.serve(protocol("get_revocations"), AsyncMock(return_value=b""))
        assert await role.exchange.reconcile("peer-a") is None
        peer.serve(COMPARE, AsyncMock(return_value=b"garbage"))
        assert await role.exchange.reconcile("peer-a") is None
        assert not it.keyring.revocations.key_ids

    async def test_a_compare_request_returns_the_difference_unless_the_sets_are_equal(self, it, role):
        peer = await it.peer("peer-a")
        await role.submit_revocation(statement(LEAKED, "gov"), force=False)

        async def ask(digest: str, wanted: bytes = b"") -> SetDifference | None:
            question = encode(CompareSet(digest=digest, known_cells=0, wanted=wanted))
            answer = await peer.request(ME, COMPARE, question, timeout=PATIENCE)
            return decode(SetDifference, answer) if answer else None

        assert await ask(it.keyring.revocations.hash) is None
        different = await ask("0" * 64)
        assert different.digest == it.keyring.revocations.hash
        assert decode_sketch(unpack_integers(different.cells, CELL_BYTES)) == {int(LEAKED[:16], 16)}
        fetched = await ask("0" * 64, bytes.fromhex(LEAKED[:16]))
        assert fetched.items == (encode(statement(LEAKED, "gov")),)
