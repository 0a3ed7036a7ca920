"""Tests for validating received blocks, with and without executing them."""

import dataclasses
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agentworld_core.codec import decode, encode
from agentworld_core.errors import (
    AgentWorldError,
    HashMismatch,
    InvalidField,
    InvalidSignature,
    KeyRevoked,
    StateMismatch,
    TooLarge,
    Unauthorized,
    WrongWorld,
)
from agentworld_core.ledger.block import action_root_of, execute
from agentworld_core.ledger.chain import ChainLinks
from agentworld_core.ledger.errors import DirectoryPending, ExecutionMismatch
from agentworld_core.ledger.genesis import chain_from_genesis
from agentworld_core.ledger.validate import check_block, check_committed, check_links, replay_bundle
from agentworld_core.membership.directory import DirectoryChanges, key_entry, revoked_key, with_keys
from agentworld_core.messages import (
    ActionBatch,
    BlockBundle,
    DirectoryChange,
    JournalSegmentRef,
    WorldBlock,
)
from agentworld_core.world.actions import envelope_id
from tests.unit.core.ledger.chains import (
    PARAMETERS,
    Chain,
    check_bundle,
    header,
    make_batch,
    make_certificate,
    make_genesis,
    recertified,
    resign,
    with_fields,
)
from tests.unit.core.ledger.every_field import hints, nearby_value
from tests.unit.core.membership.worlds import member, signed, signer, statement, successor, with_member
from tests.unit.core.world.agents import action, register


def a_chain() -> Chain:
    chain = Chain()
    chain.commit(register("ada"), register("bob"), term=2)
    return chain


CHAIN = a_chain()
STATE = CHAIN.state
SECOND = successor(STATE.directory_at(1), DirectoryChanges(members=with_member(STATE.directory_at(1), member("e"))))
VALID = CHAIN.propose(
    action("ada", "agent.move", {"to": [1, 2]}, 1),
    action("bob", "object.create", {"object_id": "lamp", "data": 1}, 1),
    directory=SECOND,
    term=3,
    proposer="b",
)
SNAPSHOT_CHAIN = a_chain()
SNAPSHOT_CHAIN.commit()
AT_SNAPSHOT = SNAPSHOT_CHAIN.propose()


def error_of(bundle: BlockBundle, **options: Any) -> AgentWorldError:
    with pytest.raises(AgentWorldError) as caught:
        replay_bundle(STATE, bundle, **options)
    return caught.value


def test_valid_bundle_is_accepted_and_advances_the_chain():
    after = check_bundle(STATE, VALID)
    assert (after.height, after.term, after.horizon) == (2, 3, 4)
    assert after.state_root == VALID.block.state_root
    assert replay_bundle(STATE, VALID).block.state_root == after.state_root
    assert check_block(STATE, VALID.block, VALID.batch).chain_after(VALID.block) == after
    snapshot = check_bundle(SNAPSHOT_CHAIN.state, AT_SNAPSHOT)
    assert snapshot.snapshot_tree.root == snapshot.state_root == AT_SNAPSHOT.block.state_root


def _different_value(value: Any) -> Any:
    """Return a different value of the same type."""
    if isinstance(value, tuple):
        return (*value[:-1], _different_value(value[-1]) if value else JournalSegmentRef(1, 1, "0" * 64, 1))
    if dataclasses.is_dataclass(value):
        name = dataclasses.fields(value)[0].name
        return dataclasses.replace(value, **{name: _different_value(getattr(value, name))})  # type: ignore[type-var]
    return nearby_value(value)


class TestChangedFields:
    """Changes are rejected even if they are signed again. ``test_every_field`` also covers all nested fields."""

    OUTCOMES = ("event_root", "state_root", "receipts_root", "tick", "attempt", "timestamp_ms")
    """The fields that only execution can verify, and those that the proposer chooses."""

    @pytest.mark.parametrize(
        "name", [name for name in hints(WorldBlock) if name not in ("signature", "key_id", "proposer_id")]
    )
    def test_changed_block_is_rejected_even_if_all_validators_certify_it(self, name):
        for chain, right in ((STATE, VALID), (SNAPSHOT_CHAIN.state, AT_SNAPSHOT)):
            value = getattr(right.block, name)
            if value is None:
                value = "1" * 64 if name == "snapshot_ref" else DirectoryChange(2, "1" * 64, 9)
            bundle = recertified(right, **{name: _different_value(value)})
            if name in self.OUTCOMES:
                check_links(chain, bundle)
            elif name != "snapshot_ref" or right is VALID:  # without execution, only its presence can be checked
                with pytest.raises(AgentWorldError):
                    check_links(chain, bundle)
            if name == "attempt":  # the proposer chooses it freely, and nothing depends on it
                check_bundle(chain, bundle)
                continue
            with pytest.raises(AgentWorldError) as caught:
                check_bundle(chain, bundle)
            assert f"block.{name}" in str(caught.value) or name in ("term", "height", "timestamp_ms")

    def test_invalid_batch_is_rejected_even_if_its_block_commits_to_it(self):
        for name in ("world_id", "batch_id", "actions", "proposer_id", "term", "height", "directory"):
            batch = dataclasses.replace(VALID.batch, **{name: _different_value(getattr(VALID.batch, name))})
            assert isinstance(error_of(unexecuted_bundle(resign(batch, "b"))), AgentWorldError), name

    @given(st.sampled_from(["block", "batch", "certificate"]), st.data())
    def test_block_batch_or_certificate_with_any_changed_byte_is_rejected(self, part, data):
        message = getattr(VALID, part)
        encoded = encode(message)
        place = data.draw(st.integers(0, len(encoded) - 1))
        changed = encoded[:place] + bytes([encoded[place] ^ data.draw(st.integers(1, 255))]) + encoded[place + 1 :]
        with pytest.raises(AgentWorldError):
            check_bundle(STATE, dataclasses.replace(VALID, **{part: decode(type(message), changed)}))


def test_validation_without_execution_advances_the_chain_as_execution_does():
    for chain, right in ((STATE, VALID), (SNAPSHOT_CHAIN.state, AT_SNAPSHOT)):
        after, executed = check_links(chain, right), check_bundle(chain, right)
        assert type(after) is ChainLinks
        for field in dataclasses.fields(ChainLinks):
            assert getattr(after, field.name) == getattr(executed, field.name)
        assert check_links(chain, right).next_height == right.block.height + 1


def unexecuted_bundle(batch: ActionBatch, **fields: Any) -> BlockBundle:
    """Return a certified bundle for any batch. The block gets its action root, but the batch is not executed."""
    return dataclasses.replace(recertified(VALID, action_root=action_root_of(batch), **fields), batch=batch)


def executed_bundle(batch: ActionBatch, **fields: Any) -> BlockBundle:
    """Execute the batch, and return it in a bundle with the resulting block, signed and certified."""
    right = dataclasses.replace(header(STATE, proposer=batch.proposer_id, term=batch.term), **fields)
    block = resign(execute(STATE, batch, right).block, batch.proposer_id)
    return BlockBundle(block=block, batch=batch, certificate=make_certificate(block))


class TestChainPosition:
    def test_block_of_another_world_or_height_is_rejected(self):
        assert isinstance(error_of(with_fields(VALID, "block", world_id="borealis")), WrongWorld)
        for bundle in CHAIN.bundles:
            error = error_of(bundle)
            assert isinstance(error, StateMismatch)
            assert error.field == "block.height"

    def test_block_with_a_lower_term_is_rejected(self):
        assert error_of(unexecuted_bundle(make_batch(STATE, term=1), term=1, proposer_id="a")).field == "block.term"

    def test_block_time_cannot_decrease(self):
        error = error_of(recertified(VALID, timestamp_ms=STATE.time_ms - 1))
        assert error.field == "block.timestamp_ms"
        same = executed_bundle(make_batch(STATE, term=2), timestamp_ms=STATE.time_ms)
        assert check_bundle(STATE, same).time_ms == STATE.time_ms

    def test_leaseless_world_accepts_only_term_0(self):
        chain = Chain(make_genesis(parameters=dataclasses.replace(PARAMETERS, leaseless=True)))
        check_bundle(chain.state, chain.propose(term=0))
        with pytest.raises(StateMismatch) as caught:
            check_bundle(chain.state, chain.propose(term=1))
        assert caught.value.field == "block.term"

    def test_block_with_another_parent_is_rejected(self):
        other = Chain()
        other.commit(register("eve"), term=2)
        error = error_of(other.propose())
        assert error.field == "block.prev_block_hash"
        assert "height 2" in str(error)

    def test_block_must_use_the_directory_that_is_active_at_its_height(self):
        chain = a_chain()
        chain.commit(directory=SECOND)
        chain.commit()
        right = chain.propose(voters=("a", "b", "c", "d", "e"))
        assert right.block.directory_epoch == 2
        assert check_bundle(chain.state, right).height == 4
        early = chain_from_genesis(chain.genesis)
        for bundle in chain.bundles:
            early = check_bundle(early, bundle)
        with pytest.raises(StateMismatch) as caught:
            check_bundle(early, recertified(right, directory_epoch=1))
        assert caught.value.field == "block.directory_epoch"


class TestSignatures:
    def test_proposer_must_be_a_member(self):
        batch = make_batch(STATE, proposer="z", term=2)
        error = error_of(executed_bundle(batch))
        assert isinstance(error, Unauthorized)
        assert error.field == "block.proposer_id"

    def test_block_or_batch_signed_with_the_key_of_another_member_is_rejected(self):
        block = resign(VALID.block, "a")
        assert isinstance(
            error_of(dataclasses.replace(VALID, block=block, certificate=make_certificate(block))), Unauthorized
        )
        assert isinstance(error_of(unexecuted_bundle(resign(VALID.batch, "a"))), Unauthorized)

    def test_revoked_key_is_rejected_once_the_revoking_directory_is_active(self):
        chain = a_chain()
        current = chain.state.directory_at(1)
        fresh = with_keys(current, "b", [key_entry(signer("b2").public_key, 2)])
        changes = DirectoryChanges(members=fresh, revoked=[revoked_key(statement(signer("b").key_id, "gov"))])
        chain.commit(directory=successor(current, changes), proposer="b")
        chain.commit(proposer="b")
        with pytest.raises(KeyRevoked) as caught:
            check_bundle(chain.state, chain.propose(proposer="b", voters=("a", "c", "d")))
        assert caught.value.field == "block.key_id"
        check_bundle(chain.state, chain.propose(proposer="a", voters=("a", "c", "d")))

    def test_invalid_block_or_batch_signature_is_rejected(self):
        assert isinstance(error_of(with_fields(VALID, "block", signature=bytes(64))), HashMismatch)
        block = dataclasses.replace(VALID.block, signature=bytes(64))
        forged = dataclasses.replace(VALID, block=block, certificate=make_certificate(block))
        assert isinstance(error_of(forged), InvalidSignature)
        assert error_of(forged).field == "block.signature"
        error = error_of(unexecuted_bundle(dataclasses.replace(VALID.batch, signature=bytes(64))))
        assert isinstance(error, InvalidSignature)
        assert error.field == "batch.signature"


class TestBatch:
    def test_batch_above_the_action_or_byte_limit_is_rejected(self):
        moves = [action("ada", "agent.move", {"to": [0, 0]}, nonce) for nonce in range(17)]
        error = error_of(executed_bundle(make_batch(STATE, moves, term=2)))
        assert isinstance(error, TooLarge)
        assert error.field == "batch.actions"
        large = [action("ada", "object.create", {"object_id": f"o{n}", "data": bytes(16_000)}, n + 1) for n in range(5)]
        assert isinstance(error_of(executed_bundle(make_batch(STATE, large, term=2))), TooLarge)
        check_bundle(STATE, executed_bundle(make_batch(STATE, large[:4], term=2)))

    def test_batch_with_a_duplicate_action_is_rejected(self):
        move = action("ada", "agent.move", {"to": [0, 0]}, 1)
        error = error_of(executed_bundle(make_batch(STATE, [move, move], term=2)))
        assert isinstance(error, InvalidField)
        assert error.field == "batch.actions[1].action_id"

    def test_the_batch_id_covers_content_and_order(self):
        moves = [action("ada", "agent.move", {"to": [0, 0]}, nonce) for nonce in (1, 2)]
        batch = make_batch(STATE, moves, term=2)
        swapped = resign(dataclasses.replace(batch, actions=tuple(reversed(moves))), "a")
        error = error_of(executed_bundle(swapped))
        assert isinstance(error, HashMismatch)
        assert error.field == "batch.batch_id"

    @pytest.mark.parametrize(
        ("change", "error"),
        [
            ({"signature": bytes(64)}, InvalidSignature),
            ({"payload_hash": "0" * 64}, HashMismatch),
            ({"action_id": "0" * 64}, HashMismatch),
            ({"world_id": "borealis"}, WrongWorld),
            ({"nonce": 2**63}, InvalidField),
        ],
    )
    def test_batch_with_an_invalid_action_is_rejected(self, change, error):
        wrong = dataclasses.replace(action("ada", "agent.move", {"to": [0, 0]}, 1), **change)
        bundle = executed_bundle(make_batch(STATE, [register("joe"), wrong], term=2))
        found = error_of(bundle)
        assert isinstance(found, error)
        assert found.field.startswith("batch.actions[1].")
        assert "height 2" in str(found)

    def test_verified_actions_are_not_checked_again(self):
        """The cache key covers the whole envelope, so the same action with an invalid signature is a cache miss."""
        good = action("ada", "agent.move", {"to": [0, 0]}, 1)
        forged = dataclasses.replace(good, signature=bytes(64))
        asked: list[str] = []

        def known(name: str) -> bool:
            asked.append(name)
            return name == envelope_id(good)

        replay_bundle(STATE, executed_bundle(make_batch(STATE, [good], term=2)), verified=known)
        assert asked == [envelope_id(good)]
        error = error_of(executed_bundle(make_batch(STATE, [forged], term=2)), verified=known)
        assert isinstance(error, InvalidSignature)
        assert asked[1:] == [envelope_id(forged)]


class TestDirectoryChange:
    def test_directory_change_of_the_block_must_match_its_batch(self):
        for change in (None, DirectoryChange(2, VALID.block.directory_hash, 4)):
            error = error_of(recertified(VALID, directory_change=change))
            assert isinstance(error, ExecutionMismatch)
            assert error.field == "block.directory_change"

    def test_block_with_an_invalid_next_directory_is_rejected(self):
        bad = signed(dataclasses.replace(SECOND, epoch=5, signatures=()), "gov")
        error = error_of(unexecuted_bundle(resign(dataclasses.replace(VALID.batch, directory=bad), "b")))
        assert isinstance(error, StateMismatch)
        assert error.field == "batch.directory.epoch"

    def test_block_with_a_second_pending_directory_change_is_rejected(self):
        chain = a_chain()
        chain.commit(directory=SECOND)
        third = successor(SECOND, DirectoryChanges())
        batch = make_batch(chain.state, directory=third, term=2)
        right = chain.propose()
        block = resign(dataclasses.replace(right.block, action_root=action_root_of(batch)), "a")
        with pytest.raises(DirectoryPending):
            check_bundle(chain.state, BlockBundle(block=block, batch=batch, certificate=make_certificate(block)))


class TestExecution:
    def test_execution_mismatch_names_the_height_and_field(self):
        for field in ("state_root", "event_root", "receipts_root", "journal_ref", "tick", "segments", "snapshot_ref"):
            value = getattr(AT_SNAPSHOT.block, field)
            bundle = recertified(AT_SNAPSHOT, **{field: _different_value(value)})
            with pytest.raises(ExecutionMismatch) as caught:
                check_bundle(SNAPSHOT_CHAIN.state, bundle)
            assert (caught.value.height, caught.value.field) == (3, f"block.{field}")
            assert caught.value.code == "execution_mismatch"
            assert "height 3" in str(caught.value)

    def test_snapshot_is_present_exactly_at_snapshot_heights(self):
        assert AT_SNAPSHOT.block.snapshot_ref is not None
        assert VALID.block.snapshot_ref is None
        for right, chain, ref in (
            (AT_SNAPSHOT, SNAPSHOT_CHAIN.state, None),
            (VALID, STATE, AT_SNAPSHOT.block.snapshot_ref),
        ):
            with pytest.raises(ExecutionMismatch) as caught:
                check_bundle(chain, recertified(right, snapshot_ref=ref))
            assert caught.value.field == "block.snapshot_ref"


class TestCertificate:
    def test_certificate_can_be_from_a_later_round_but_not_an_earlier_one(self):
        for term, attempt in ((3, 1), (4, 0)):
            later = make_certificate(VALID.block, term=term, attempt=attempt)
            check_bundle(STATE, dataclasses.replace(VALID, certificate=later))
        for term in (2, 0):
            earlier = make_certificate(VALID.block, term=term, attempt=9)
            assert error_of(dataclasses.replace(VALID, certificate=earlier)).field == "certificate.attempt"

    def test_certificate_needs_three_of_four_votes(self):
        check_bundle(STATE, dataclasses.replace(VALID, certificate=make_certificate(VALID.block, voters="abd")))
        few = dataclasses.replace(VALID, certificate=make_certificate(VALID.block, voters="ab"))
        assert isinstance(error_of(few), Unauthorized)
        assert error_of(few).field == "certificate.votes"

    def test_certificate_of_another_block_is_rejected(self):
        other = CHAIN.propose(term=3)
        for certificate in (other.certificate, CHAIN.bundles[0].certificate):
            with pytest.raises(AgentWorldError) as caught:
                check_committed(VALID.block, certificate, STATE.directory_at(2))
            assert caught.value.field in ("block_hash", "height")

    def test_certificate_is_checked_before_execution(self):
        wrong = dataclasses.replace(VALID.block, state_root="0" * 64)
        few = make_certificate(resign(wrong, "b"), voters="ab")
        bundle = BlockBundle(block=resign(wrong, "b"), batch=VALID.batch, certificate=few)
        assert error_of(bundle).field == "certificate.votes"
