"""The draft exchange: validation, merging of signatures, gossip, expiry and per-key quotas."""

import asyncio
import dataclasses
import json
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from agentworld_client.errors import GatewayError
from agentworld_core import signing
from agentworld_core.codec import encode
from agentworld_core.errors import AgentWorldError
from agentworld_core.ids import topic
from agentworld_core.membership import drafts
from agentworld_core.membership.directory import DirectoryChanges, key_entry, next_directory, revoked_key
from agentworld_core.membership.drafts import DRAFT_LIFETIME_MS
from agentworld_core.messages import Directory, KeySignature, Revocation, RevokedKey
from agentworld_core.signing import add_signature, unsigned_id
from agentworld_node.membership.draft_exchange import DRAFTS_PER_KEY, FOUNDING, GOSSIP, DraftExchange
from agentworld_util.clock import unix_ms
from tests.unit.core.ledger.chains import VOTERS, Chain, make_genesis
from tests.unit.core.membership.worlds import first_directory, signed, signer, statement
from tests.unit.node import material
from tests.unit.node.rig import ME, Rig, rig
from tests.unit.node.running import get, memory_world
from tests.waiting import eventually

pytestmark = pytest.mark.quick


TOPIC = topic("aurora", GOSSIP)
FIRST = first_directory(dict.fromkeys(VOTERS, 1), governance=("gov", "ann", "bob"), threshold=2)
GENESIS = add_signature(make_genesis(FIRST), signer("ann"))
NEXT = next_directory(FIRST, DirectoryChanges(), now_ms=2000)


@pytest.fixture
async def it(tmp_path: Path) -> AsyncIterator[Rig]:
    async with rig(tmp_path, Chain(GENESIS)) as made:
        yield made


@pytest.fixture
def board(it: Rig) -> DraftExchange:
    made = DraftExchange(ledger=it.ledger, network=it.network, refused=it.refusals)
    made.start()
    return made


def directory(*by: str, **fields: object) -> Directory:
    return signed(dataclasses.replace(NEXT, **fields), *by)


def revocation(*by: str, of: str = "a", age_ms: int = 0, **fields: object) -> Revocation:
    bare = dataclasses.replace(statement(signer(of).key_id), signatures=(), revoked_at_ms=unix_ms() - age_ms, **fields)
    return signed(bare, *by)


def held(board: DraftExchange) -> list[Directory | Revocation]:
    return [document for document, _ in board.drafts()]


async def test_copies_merge_their_valid_signatures_including_those_of_proposed_governance_keys(board):
    governance = (*FIRST.governance, key_entry(signer("new").public_key, 1))
    await board.offer(directory("ann", "eve", governance=governance))
    copy = directory("ann", "new", governance=governance)
    forged = KeySignature(signer("gov").key_id, bytes(64))
    await board.offer(dataclasses.replace(copy, signatures=(*copy.signatures, forged)))
    await board.offer(directory("bob", governance=governance))
    assert held(board) == [directory("ann", "bob", "new", governance=governance)]


async def test_drafts_that_cannot_become_valid_are_refused(it, board):
    it.ledger.revocations.add(statement(signer("bob").key_id, "gov", "ann"))
    governance = (*FIRST.governance, key_entry(signer("new").public_key, 1))
    refused = [
        ("unauthorized", directory()),
        ("unauthorized", directory("eve")),
        ("unauthorized", directory("bob")),
        ("unauthorized", directory("new", governance=governance)),
        ("unauthorized", dataclasses.replace(directory("ann"), reason="changed")),
        ("outdated", FIRST),
        ("early", directory("ann", epoch=3)),
        ("expired", directory("ann", expires_at_ms=2001)),
        ("invalid_field", directory("ann", activation_delay=0)),
        ("wrong_world", revocation("ann", world_id="another")),
        ("expired", revocation("ann", age_ms=DRAFT_LIFETIME_MS)),
        ("early", revocation("ann", age_ms=-DRAFT_LIFETIME_MS)),
    ]
    for reason, document in refused:
        with pytest.raises(AgentWorldError) as caught:
            await board.offer(document)
        assert caught.value.reason == reason, document
    assert held(board) == []


async def test_a_draft_expires_a_minute_after_the_last_validly_signed_copy(board, text_snapshot):
    await board.offer(directory("ann"))
    await asyncio.sleep(50)
    await board.offer(directory("ann"))
    await asyncio.sleep(50)
    with pytest.raises(AgentWorldError) as caught:
        await board.offer(dataclasses.replace(NEXT, signatures=(KeySignature(signer("ann").key_id, bytes(64)),)))
    assert caught.value.field == "signatures"
    assert str(caught.value) == text_snapshot
    assert held(board) == [directory("ann")]
    await asyncio.sleep(11)
    assert held(board) == []


async def test_obsolete_drafts_and_signatures_of_revoked_keys_are_dropped(it, board):
    both, by_bob, done = revocation("ann", "bob"), revocation("bob", of="b"), revocation("ann", of="bob")
    mortal = directory("ann", expires_at_ms=unix_ms() + 5000)
    for document in (both, by_bob, done, mortal, directory("ann")):
        await board.offer(document)
    assert len(held(board)) == 5
    await asyncio.sleep(6)
    it.ledger.revocations.add(signed(done, "gov"))
    left = signed(dataclasses.replace(both, signatures=()), "ann")
    assert held(board) == [left, done, directory("ann")]
    listing = next_directory(FIRST, DirectoryChanges(revoked=[revoked_key(done)]), now_ms=2000)
    it.chain.commit(directory=signed(listing, "gov", "ann"))
    await it.apply(*it.chain.bundles)
    assert held(board) == [left]


async def test_one_key_cannot_evict_the_drafts_of_another_even_with_cosigned_drafts(board):
    own = directory("ann")
    await board.offer(own)
    for number in range(5 * DRAFTS_PER_KEY):
        await board.offer(directory("bob", reason=f"alone {number}"))
        await board.offer(directory("bob", "ann", reason=f"together {number}"))
    assert own in held(board)
    assert directory("bob", reason=f"alone {number}") in held(board)
    assert len(held(board)) == 2 * DRAFTS_PER_KEY


async def test_the_drafts_of_one_key_are_limited_in_bytes(board):
    revoked = tuple(RevokedKey(f"{number:032x}", "0" * 64) for number in range(4096))
    for number in range(4):
        await board.offer(directory("bob", revoked=revoked, reason=str(number)))
    assert [document.reason for document in held(board)] == ["2", "3"]


async def test_a_draft_is_verified_once_and_gossiped_when_it_changes_or_after_ten_seconds(it, board, monkeypatch):
    heard, checked, verify = [], [], signing.verify_bytes
    monkeypatch.setattr(signing, "verify_bytes", lambda *given: checked.append(given) or verify(*given))
    (await it.peer("peer-a")).subscribe(TOPIC, lambda _peer, payload: heard.append(payload))
    for by in ("ann", "ann", "bob", *["ann"] * 12):
        await board.offer(directory(by))
        await asyncio.sleep(1)
    assert heard == [encode(directory("ann")), *[encode(directory("ann", "bob"))] * 2]
    assert len(checked) == 2


async def test_gossiped_drafts_are_accepted_and_a_sender_of_garbage_is_banned(it, board):
    honest, liar, document = await it.peer("peer-a"), await it.peer("peer-b"), revocation("ann")
    await liar.publish(TOPIC, b"rubbish")
    await eventually(lambda: it.refused(GOSSIP))
    await liar.publish(TOPIC, encode(directory("bob")))
    await honest.publish(TOPIC, encode(document))
    assert await eventually(lambda: held(board)) == [document]


@pytest.mark.usefixtures("board")
async def test_a_founding_request_returns_the_genesis(it):
    answer = await (await it.peer("peer-a")).request(ME, FOUNDING, b"anything", timeout=5)
    assert answer == drafts.Draft(document=GENESIS).encode()


async def test_a_draft_offered_to_one_node_is_listed_by_the_others(tmp_path, text_snapshot):
    async with memory_world(material.Material(tmp_path, validators=("v0", "v1"))) as world:
        documents = [material.next_epoch(world.material.genesis.directory), material.revocation(signer("a").key_id)]
        async with world.nodes["v0"].client() as one, world.nodes["v1"].client() as other:
            for document in documents:
                await one.offer_draft(document)
            await eventually(lambda: len(world.nodes["v1"].node.draft_exchange.drafts()) == 2)
            assert await other.drafts() == documents
            with pytest.raises(GatewayError) as caught:
                await one.offer_draft(material.revocation(signer("a").key_id, by="eve"))
            assert (caught.value.code, caught.value.field) == ("unauthorized", "signatures")
            assert str(caught.value) == text_snapshot
        listed = json.loads((await get(world.nodes["v1"].url, "/v1/drafts"))[1])["drafts"]
        assert [item["kind"] for item in listed] == ["directory", "revocation"]
        assert [item["hash"] for item in listed] == [unsigned_id(document) for document in documents]
        assert not world.nodes["v1"].node.ledger.revocations, "nothing on the board counts"
