"""The state diff between two heights is computed from verified journals, in either direction, with its causes."""

import dataclasses

import pytest

from agentworld_client.audit.state_diff import Changes, changes_between
from agentworld_client.errors import VerificationFailed
from agentworld_core.errors import NotAvailable
from agentworld_core.world.tree import Tree
from tests.effort import few_of
from tests.unit.client.chain_source import ChainSource, a_chain
from tests.unit.core.ledger.chains import Chain, make_certificate, resign, with_fields

HEIGHT = 8


@pytest.fixture(scope="module")
def chain() -> Chain:
    return a_chain()


async def changes(chain: Chain, start: int, end: int) -> Changes:
    return await changes_between(ChainSource(chain), chain.genesis, start, end)


def trees(chain: Chain) -> list[Tree]:
    return [chain.executions[0].chain.tree, *(execution.tree for execution in chain.executions)]


def entries(tree: Tree) -> dict[str, bytes]:
    return {key.decode(): value for key, value in tree.items()}


@pytest.mark.parametrize("start", few_of(range(HEIGHT + 1), 3))
async def test_diff_matches_the_two_states_for_any_pair_of_heights(chain, start):
    states = trees(chain)
    for end in range(HEIGHT + 1):
        found = await changes(chain, start, end)
        one, other = entries(states[start]), entries(states[end])
        assert (found.from_root, found.to_root) == (states[start].root, states[end].root)
        kinds = {item.key: item.change for item in found.keys}
        expected = {
            key: "added" if key not in one else "removed" if key not in other else "changed"
            for key in one.keys() | other.keys()
            if one.get(key) != other.get(key)
        }
        assert kinds == expected, (start, end)


async def test_diff_has_decoded_values_and_the_events_that_caused_them(chain):
    found = {item.key: item for item in (await changes(chain, 3, 8)).keys}
    lamp = found["object/lamp"]
    assert (lamp.group, lamp.change, lamp.events, lamp.before) == ("object", "added", 2, None)
    assert lamp.after == {"owner": "ada", "version": 2, "data": {"lit": True}}
    assert (lamp.last.height, lamp.last.kind) == (6, "object.updated")
    assert lamp.last.action_id == chain.bundles[5].batch.actions[0].action_id
    bob = found["agent/bob"]
    assert (bob.before["position"], bob.after["position"], bob.last.height) == ([0, 0], [5, 5], 8)
    assert not any(key.startswith("mail/") for key in found), "a letter that came and went is no difference"
    back = {item.key: item for item in (await changes(chain, 8, 3)).keys}
    assert (back["object/lamp"].change, back["object/lamp"].before) == ("removed", lamp.after)
    assert back["agent/bob"].after["position"] == [0, 0]
    document = (await changes(chain, 3, 8)).as_dict()
    assert document["keys"][0]["group"] == "agent"


async def test_block_without_votes_is_rejected(chain):
    source = ChainSource(chain)
    source.bundles[4] = with_fields(source.bundles[4], "certificate", votes=())
    with pytest.raises(VerificationFailed) as caught:
        await changes_between(source, chain.genesis, 4, 6)
    assert caught.value.height == 5


@pytest.mark.parametrize("lie", ["another journal", "no journal", "root"])
async def test_journal_that_does_not_match_its_block_is_rejected(chain, lie):
    source = ChainSource(chain)
    block = source.bundles[4].block
    if lie == "another journal":
        wrong = dataclasses.replace(block, event_root="1" * 64)
    elif lie == "no journal":
        wrong = dataclasses.replace(block, segments=())
    else:
        wrong = dataclasses.replace(block, state_root="1" * 64)
    signed = resign(wrong, "a")
    source.bundles[4] = dataclasses.replace(source.bundles[4], block=signed, certificate=make_certificate(signed))
    with pytest.raises(VerificationFailed) as caught:
        await changes_between(source, chain.genesis, 4, 6)
    assert caught.value.height == 5


async def test_height_beyond_the_head_raises_not_available(chain, text_snapshot):
    with pytest.raises(NotAvailable) as caught:
        await changes(chain, 2, 9)
    assert str(caught.value) == text_snapshot
