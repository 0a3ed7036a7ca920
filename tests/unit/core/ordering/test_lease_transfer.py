"""Tests for a planned transfer of the leader lease: authorizing the request, and the handover itself."""

import dataclasses
import random

import pytest

from agentworld_core.errors import (
    InvalidField,
    InvalidSignature,
    NotFound,
    StateMismatch,
    Unauthorized,
    WrongWorld,
)
from agentworld_core.ordering.lease import (
    MAX_TRANSFER_VALIDITY_MS,
    Leader,
    LeaseKeeper,
    LeaseWrite,
    WriterTransfer,
    check_term,
    check_transfer,
)
from agentworld_core.signing import add_signature
from tests.effort import few_of
from tests.unit.core.membership.worlds import WORLD, first_directory, signer
from tests.unit.core.ordering.test_lease import TIMINGS, Store, poll

FOUR = first_directory({"a": 1, "b": 1, "c": 1, "d": 1})
NOW = 1_000_000


def transfer_request(*, by: str = "gov", **changes: object) -> WriterTransfer:
    plain = WriterTransfer(world_id=WORLD, target_id="b", term=3, expires_at_ms=NOW + 1000, signatures=())
    return add_signature(dataclasses.replace(plain, **changes), signer(by))  # type: ignore[arg-type]


class TestTransferRequest:
    def test_governance_can_request_a_transfer_to_a_member(self):
        check_transfer(transfer_request(), FOUR, now_ms=NOW)
        check_term(transfer_request(), Leader("a", 3))

    @pytest.mark.parametrize(
        ("given", "kind", "field"),
        [
            (transfer_request(world_id="mars"), WrongWorld, "world_id"),
            (transfer_request(by="a"), Unauthorized, "signatures[0].key_id"),
            (dataclasses.replace(transfer_request(), signatures=()), Unauthorized, "signatures"),
            (dataclasses.replace(transfer_request(), term=4), InvalidSignature, "signatures[0].signature"),
            (transfer_request(expires_at_ms=NOW), InvalidField, "expires_at_ms"),
            (transfer_request(expires_at_ms=NOW + MAX_TRANSFER_VALIDITY_MS + 1), InvalidField, "expires_at_ms"),
            (transfer_request(target_id="z"), NotFound, "target_id"),
        ],
    )
    def test_request_with_an_invalid_world_signature_expiry_or_target_is_rejected(self, given, kind, field):
        with pytest.raises(kind) as refused:
            check_transfer(given, FOUR, now_ms=NOW)
        assert refused.value.field == field

    def test_request_signed_with_a_revoked_governance_key_is_rejected(self):
        with pytest.raises(Unauthorized):
            check_transfer(transfer_request(), FOUR, revoked_key_ids=[signer("gov").key_id], now_ms=NOW)

    @pytest.mark.parametrize("leader", [Leader("a", 2), Leader("a", 4), Leader(None, 3)])
    def test_request_is_valid_only_in_its_term_while_the_lease_is_held(self, leader):
        with pytest.raises(StateMismatch):
            check_term(transfer_request(), leader)


class TestHandover:
    def test_successor_gets_the_lease_before_any_other_candidate(self):
        store = Store()
        a, b, c = (LeaseKeeper(name, TIMINGS) for name in "abc")
        poll(a, store, 100)
        poll(c, store, 101)
        a.observe(105, store.record)
        decision = a.decide(105, wanted=True, successor="b")
        assert decision == LeaseWrite(holder="b", term=2, duration_ms=50, expected_version="v1")
        assert not a.is_held(105), "it is over with the decision"
        stored = store.write(decision)
        assert stored is not None
        a.note_written(105, stored)
        assert a.view(106) == (2, "b")
        assert isinstance(poll(c, store, 106), int)
        b.observe(106, store.record)
        assert not b.is_held(106), "it begins with its own renewal"
        assert b.view(106) == (2, None)
        assert poll(b, store, 106) == "renew"
        assert b.view(106) == (2, "b")
        assert (store.record.holder, store.record.term) == ("b", 2)

    def test_unresponsive_successor_loses_the_lease_after_one_duration(self):
        store, a, c = Store(), LeaseKeeper("a", TIMINGS), LeaseKeeper("c", TIMINGS)
        poll(a, store, 100)
        a.observe(105, store.record)
        decision = a.decide(105, wanted=True, successor="b")
        assert isinstance(decision, LeaseWrite)
        stored = store.write(decision)
        assert stored is not None
        a.note_written(105, stored)
        assert isinstance(poll(c, store, 110), int)
        assert isinstance(poll(a, store, 154), int)
        assert poll(a, store, 155) == "acquire"
        assert store.record.term == 3

    def test_successor_that_does_not_want_the_lease_releases_it(self):
        store, a, b, c = Store(), *(LeaseKeeper(name, TIMINGS) for name in "abc")
        poll(a, store, 100)
        a.observe(105, store.record)
        decision = a.decide(105, wanted=True, successor="b")
        assert isinstance(decision, LeaseWrite)
        store.write(decision)
        assert poll(b, store, 106, wanted=False) == "release"
        assert poll(c, store, 107) == "acquire"

    def test_holder_renews_if_the_transfer_write_was_lost(self):
        store, a = Store(), LeaseKeeper("a", TIMINGS)
        poll(a, store, 100)
        a.observe(105, store.record)
        assert isinstance(a.decide(105, wanted=True, successor="b"), LeaseWrite)
        assert poll(a, store, 106) == "renew"
        assert a.view(106) == (1, "a")

    def test_only_the_current_holder_can_transfer_the_lease(self):
        store, a, b = Store(), LeaseKeeper("a", TIMINGS), LeaseKeeper("b", TIMINGS)
        poll(a, store, 100)
        b.observe(101, store.record)
        assert isinstance(b.decide(101, wanted=True, successor="c"), int)
        a.observe(131, store.record)
        decision = a.decide(131, wanted=True, successor="b")
        assert isinstance(decision, LeaseWrite)
        assert (decision.holder, decision.term) == ("a", 1), "its deadline has passed"

    @pytest.mark.parametrize("seed", few_of(range(40), 5, 15))
    def test_random_transfers_never_cause_two_holders_or_a_lower_term(self, seed):
        """Nodes run in random order, writes are lost or delayed, and the successor may not exist."""
        rng = random.Random(seed)
        store = Store()
        keepers = {name: LeaseKeeper(name, TIMINGS) for name in "abc"}
        owners: dict[int, str] = {}
        now, last = 100, 0
        for _ in range(400):
            now += rng.randint(0, 12)
            keeper = keepers[rng.choice("abc")]
            successor = rng.choice(["a", "b", "c", "gone"]) if rng.random() < 0.2 else None
            keeper.observe(now, store.record)
            decision = keeper.decide(now, wanted=rng.random() < 0.9, successor=successor)
            if isinstance(decision, LeaseWrite) and rng.random() < 0.9:
                started, now = now, now + rng.randint(0, 5)
                stored = store.write(decision)
                if stored is not None and rng.random() < 0.9:
                    keeper.note_written(started, stored)
            holders = [name for name, one in keepers.items() if one.is_held(now)]
            assert len(holders) <= 1, f"seed {seed}"
            for name in holders:
                term = keepers[name].view(now)[0]
                assert owners.setdefault(term, name) == name, f"seed {seed}: term {term} twice"
            assert store.record is None or store.record.term >= last, f"seed {seed}"
            last = store.record.term if store.record is not None else last
