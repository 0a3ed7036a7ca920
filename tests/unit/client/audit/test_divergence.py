"""Bisection finds the height and the action at which two sources diverge, with few probes."""

import copy
import dataclasses
import functools
import math
from collections.abc import Iterable, Sequence

import pytest

from agentworld_client.audit.divergence import SIDES, Comparison, compare
from agentworld_client.errors import VerificationFailed
from agentworld_core.errors import NotAvailable
from agentworld_core.ledger.block import execute
from agentworld_core.ledger.difference import Difference
from agentworld_core.messages import ActionEnvelope, BlockBundle, Receipt, WorldEvent
from tests.effort import few_of
from tests.unit.client.chain_source import ChainSource, forged
from tests.unit.core.ledger.chains import Chain, header, make_batch, make_certificate, make_genesis, resign
from tests.unit.core.membership.worlds import first_directory
from tests.unit.core.world.agents import action, register

HEIGHT = 17
PEOPLE = ("ada", "bob", "cyn")


def moves(height: int, *, by: int = 0) -> list[ActionEnvelope]:
    """Return one move for each agent. A non-zero ``by`` gives different moves."""
    return [action(name, "agent.move", {"to": [height + by, place]}, height + by) for place, name in enumerate(PEOPLE)]


@functools.cache
def a_chain(heights: int, *, other_from: int | None = None) -> Chain:
    """Return a shared chain with one block of registrations, followed by blocks of three moves.

    The moves differ from the default chain's starting at the height ``other_from``.
    """
    if heights == 1:
        return extended(Chain(), map(register, PEOPLE))
    if other_from is None:
        return extended(a_chain(heights - 1), moves(heights))
    before = a_chain(heights - 1) if heights == other_from else a_chain(heights - 1, other_from=other_from)
    return extended(before, moves(heights, by=100))


def extended(chain: Chain, actions: Iterable[ActionEnvelope]) -> Chain:
    """Return a copy of the chain with one more block."""
    longer = copy.copy(chain)
    longer.bundles, longer.executions, longer.blobs = [*chain.bundles], [*chain.executions], {**chain.blobs}
    longer.commit(*actions)
    return longer


@pytest.fixture(scope="module")
def chain() -> Chain:
    return a_chain(HEIGHT)


def with_wrong(
    chain: Chain, height: int, *, event: int | None = None, receipt: int | None = None
) -> tuple[ChainSource, WorldEvent | None, Receipt | None]:
    """Return a source that ends at ``height`` with a certified block that has a forged event or receipt.

    The forged event and receipt are returned as well.
    """
    before = a_chain(height - 1)
    right = execute(before.state, make_batch(before.state, moves(height)), header(before.state))
    assert right.block == dataclasses.replace(chain.bundles[height - 1].block, signature=b"")
    wrong_event = wrong_receipt = None
    if event is not None:
        wrong_event = dataclasses.replace(right.events[event], kind="agent.moved_elsewhere")
    if receipt is not None:
        wrong_receipt = dataclasses.replace(right.receipts[receipt], message="another one")
    bundle, blobs = forged(before, moves(height), event=wrong_event, receipt=wrong_receipt)
    source = ChainSource(before)
    source.bundles.append(bundle)
    source.blobs.update(blobs)
    return source, wrong_event, wrong_receipt


def probed(source: ChainSource) -> int:
    return len(set(source.asked))


class TestDivergentHeight:
    @pytest.mark.parametrize("parted", range(2, HEIGHT + 1))
    async def test_divergence_at_any_height_is_found_in_logarithmic_probes(self, chain, parted):
        one, other = ChainSource(chain), ChainSource(a_chain(HEIGHT, other_from=parted))
        found = await compare(one, other)
        assert (found.agreed, found.divergence.height, found.compared) == (parted - 1, parted, HEIGHT)
        assert found.probes <= 1 + math.ceil(math.log2(HEIGHT))
        assert probed(one) == probed(other) == found.probes
        assert found.divergence.position == 0
        assert found.divergence.actions == (moves(parted)[0].action_id, moves(parted, by=100)[0].action_id)
        assert set(found.divergence.fields) >= {"action_root", "event_root", "state_root", "signature"}
        assert found.divergence.parent_hash == other.bundles[parted - 1].block.prev_block_hash

    async def test_matching_sources_need_one_probe(self, chain):
        one, other = ChainSource(chain), ChainSource(a_chain(HEIGHT - 3))
        assert await compare(one, other) == Comparison(agreed=HEIGHT - 3, compared=HEIGHT - 3, probes=1)
        assert await compare(one, other, up_to=4) == Comparison(agreed=4, compared=4, probes=1)
        assert (await compare(one, ChainSource(Chain()))).compared == 0
        with pytest.raises(NotAvailable):
            await compare(one, other, up_to=HEIGHT)

    async def test_extra_action_is_reported_as_a_batch_difference(self, chain):
        shorter = extended(a_chain(HEIGHT - 1), moves(HEIGHT)[:2])
        found = (await compare(ChainSource(chain), ChainSource(shorter))).divergence
        assert (found.position, found.actions) == (2, (moves(HEIGHT)[2].action_id, ""))


class TestDivergentResult:
    """Both blocks have the same batch but different results."""

    @pytest.mark.parametrize("height", few_of([2, 9, HEIGHT]))
    @pytest.mark.parametrize("position", range(len(PEOPLE)))
    async def test_forged_event_is_traced_to_its_action(self, chain, height, position):
        source, event, _ = with_wrong(chain, height, event=1 + position)
        found = await self.differing(source, chain)
        assert (found.what, found.field, found.position, found.number) == ("event", "kind", position, event.event_id)
        assert found.action_id == moves(height)[position].action_id
        assert str(found).endswith(f"{SIDES[0]} agent.moved_elsewhere, {SIDES[1]} agent.moved")

    @pytest.mark.parametrize("position", range(len(PEOPLE)))
    async def test_forged_receipt_is_traced_to_its_action(self, chain, position):
        source, _, _ = with_wrong(chain, 9, receipt=position)
        found = await self.differing(source, chain)
        assert (found.what, found.field, found.position) == ("receipt", "message", position)

    async def test_difference_of_the_earlier_action_is_reported(self, chain):
        source, _, _ = with_wrong(chain, 9, event=3, receipt=0)
        assert (await self.differing(source, chain)).what == "receipt"
        source, _, _ = with_wrong(chain, 9, event=1, receipt=2)
        assert (await self.differing(source, chain)).what == "event"

    async def test_step_events_have_no_action_and_are_ordered_around_the_actions(self, chain):
        source, _, _ = with_wrong(chain, 9, event=0, receipt=0)
        found = await self.differing(source, chain)
        assert (found.what, found.action_id, found.position) == ("event", "", -1)
        source, _, _ = with_wrong(chain, 9, event=4, receipt=1)
        assert (await self.differing(source, chain)).what == "receipt", "the step's end comes after all actions"
        source, _, _ = with_wrong(chain, 9, event=4)
        assert (await self.differing(source, chain)).action_id == ""

    async def test_only_the_differing_journal_segment_is_fetched(self, chain):
        source, _, _ = with_wrong(chain, 9, event=4)
        read: list[str] = []
        blob = source.blob

        async def counted(content_hash: str) -> bytes:
            read.append(content_hash)
            return await blob(content_hash)

        source.blob = counted  # type: ignore[method-assign]
        block = source.bundles[8].block
        await self.differing(source, chain)
        assert len(block.segments) == 2
        assert read == [block.segments[1].content_hash]

    async def test_missing_blobs_give_the_differing_fields_without_details(self, chain):
        source, _, _ = with_wrong(chain, 9, event=1)
        source.blobs.clear()
        found = (await compare(source, ChainSource(chain))).divergence
        assert (found.height, found.difference) == (9, None)
        assert found.fields == ("event_root", "journal_ref", "signature", "segments")

    async def differing(self, source: ChainSource, chain: Chain) -> Difference:
        found = (await compare(source, ChainSource(chain))).divergence
        assert found is not None
        assert (found.height, found.position) == (len(source.bundles), -1)
        assert found.difference is not None
        return found.difference


class TestVerdicts:
    @pytest.mark.parametrize("height", [2, 3, 9, HEIGHT])
    async def test_replay_determines_which_source_is_correct(self, chain, height):
        source, _, _ = with_wrong(chain, height, event=2)
        found = (await compare(source, ChainSource(chain), replay=True)).divergence
        wrong, right = found.verdicts
        assert (wrong.right, right.right) == (False, True)
        assert "block.event_root" in wrong.error
        assert (wrong.difference.position, wrong.difference.executed) == (1, "agent.moved")
        assert found.as_dict()["verdicts"][0]["difference"]["position"] == 1

    async def test_replay_loads_the_prior_state_from_either_source(self, chain):
        source, _, _ = with_wrong(chain, 9, event=2)
        kept = dict(source.blobs)
        source.blobs.clear()
        right = ChainSource(chain)
        found = (await compare(source, right, replay=True)).divergence
        assert [verdict.right for verdict in found.verdicts] == [False, True]
        right.blobs.clear()
        with pytest.raises(VerificationFailed):
            await compare(source, right, replay=True)
        source.blobs.update(kept)
        assert (await compare(source, right, replay=True)).divergence is not None

    async def test_two_valid_certified_branches_are_both_correct(self, chain):
        found = await compare(ChainSource(chain), ChainSource(a_chain(HEIGHT, other_from=12)), replay=True)
        assert [verdict.right for verdict in found.divergence.verdicts] == [True, True]

    async def test_block_without_a_quorum_gets_a_certificate_error(self, chain):
        source, _, _ = with_wrong(chain, 9, event=2)
        bundle = source.bundles[-1]
        source.bundles[-1] = dataclasses.replace(bundle, certificate=make_certificate(bundle.block, voters=("a",)))
        found = (await compare(ChainSource(chain), source, replay=True)).divergence
        assert found.verdicts[0].right
        assert "certificate" in found.verdicts[1].error


class TestInconsistentSources:
    async def test_different_genesis_is_rejected(self, chain, text_snapshot):
        other = Chain(make_genesis(first_directory({"a": 2, "b": 1, "c": 1, "d": 1})))
        with pytest.raises(VerificationFailed) as caught:
            await compare(ChainSource(chain), ChainSource(other))
        assert str(caught.value) == text_snapshot
        assert caught.value.place == "genesis"

    async def test_block_with_the_wrong_parent_hash_is_rejected(self, chain, text_snapshot):
        other = ChainSource(chain)
        bundle = other.bundles[8]
        block = resign(dataclasses.replace(bundle.block, prev_block_hash="1" * 64), "a")
        others: Sequence[BlockBundle] = a_chain(HEIGHT, other_from=9).bundles
        other.bundles[8:] = [dataclasses.replace(bundle, block=block), *others[9:]]
        with pytest.raises(VerificationFailed) as caught:
            await compare(ChainSource(chain), other)
        assert str(caught.value) == text_snapshot
        assert (caught.value.height, caught.value.place) == (9, "block.prev_block_hash")

    async def test_announced_block_that_is_not_served_is_rejected(self, chain, text_snapshot):
        other = ChainSource(a_chain(HEIGHT, other_from=9))
        blocks = other.blocks

        async def hiding(start: int, *, limit: int = 64) -> tuple[BlockBundle, ...]:
            return () if start == 8 else await blocks(start, limit=limit)

        other.blocks = hiding  # type: ignore[method-assign]
        with pytest.raises(VerificationFailed) as caught:
            await compare(ChainSource(chain), other)
        assert str(caught.value) == text_snapshot

    async def test_block_with_the_wrong_height_is_rejected(self, chain, text_snapshot):
        other = ChainSource(a_chain(HEIGHT, other_from=9))
        other.bundles[7] = other.bundles[6]
        with pytest.raises(VerificationFailed) as caught:
            await compare(ChainSource(chain), other)
        assert str(caught.value) == text_snapshot
