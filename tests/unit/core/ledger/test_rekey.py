"""Tests for rekeying: governance alone replaces the validators of a world after they have lost their keys."""

import dataclasses

import pytest

from agentworld_core.errors import AgentWorldError, InvalidField, StateMismatch, Unauthorized
from agentworld_core.ledger.chain import directories_from_state, with_rekey
from agentworld_core.ledger.validate import check_block, check_links, replay_bundle
from agentworld_core.membership.directory import DirectoryChanges, check_first_directory, next_directory
from tests.unit.core.ledger.chains import Chain
from tests.unit.core.membership.worlds import first_directory, member, signed, successor
from tests.unit.core.world.agents import register

pytestmark = pytest.mark.quick


NEW = ("e", "f", "g", "h")


def rekey_directory(chain: Chain, *signers: str, names=NEW):
    """Return a signed membership directory that replaces all validators with ``names``, without activation delay."""
    changes = DirectoryChanges(members=[member(name) for name in names], reason="the keys are lost")
    directory = next_directory(chain.state.directories[-1].directory, changes, now_ms=2000)
    return signed(dataclasses.replace(directory, activation_delay=0), *(signers or ("gov",)))


def rekeyed_chain() -> Chain:
    """Return a chain of one block whose next block must come from the validators ``NEW``."""
    chain = Chain()
    chain.commit(register("ada"))
    chain.state = with_rekey(chain.state, rekey_directory(chain))
    return chain


def test_rekey_block_is_certified_by_the_new_validators():
    before, chain = Chain(), rekeyed_chain()
    before.commit(register("ada"))
    directory = chain.state.directories[-1].directory
    bundle = chain.propose(register("bob"), directory=directory, proposer="e", voters=NEW)
    assert bundle.block.directory_epoch == 2
    # A node that has only the blocks reaches the same directories, with or without executing them.
    executed = replay_bundle(before.state, bundle).chain_after(bundle.block)
    assert executed.directories == check_links(before.state, bundle).directories
    assert executed.renewal is None
    assert [item.effective_height for item in executed.directories] == [1, 2]
    documents = [item.directory for item in executed.directories]
    assert directories_from_state(executed.tree, documents) == executed.directories


def test_ordinary_directory_changes_work_after_a_rekey():
    chain = rekeyed_chain()
    chain.commit(directory=chain.state.directories[-1].directory, proposer="e")
    following = successor(chain.state.directories[-1].directory, DirectoryChanges(reason="one goes"))
    chain.commit(directory=following, proposer="f")
    chain.commit(proposer="g")
    assert chain.state.directory_at(chain.state.next_height).epoch == 3


def test_old_validators_cannot_certify_the_rekey_block():
    before, chain = Chain(), rekeyed_chain()
    before.commit(register("ada"))
    bundle = chain.propose(directory=chain.state.directories[-1].directory, proposer="e", voters=("a", "b", "c", "d"))
    with pytest.raises(Unauthorized):
        replay_bundle(before.state, bundle)


def test_running_validators_reject_a_rekey_proposal():
    chain = Chain()
    bundle = chain.propose(directory=rekey_directory(chain, names=("a", *NEW)), proposer="a")  # validator a stays
    with pytest.raises(StateMismatch, match="directory_epoch: height 1: must be 1"):
        check_block(chain.state, bundle.block, bundle.batch)


def test_rekey_requires_a_governance_signature():
    chain = Chain()
    with pytest.raises(AgentWorldError):
        with_rekey(chain.state, rekey_directory(chain, "ada"))


def test_rekey_block_must_contain_the_new_directory(text_snapshot):
    chain = rekeyed_chain()
    with pytest.raises(StateMismatch, match=r"epoch 2.* height 2") as caught:
        chain.propose(register("bob"), proposer="e", voters=NEW)
    assert str(caught.value) == text_snapshot


def test_rekey_supersedes_a_pending_directory_change():
    chain = Chain()
    changes = DirectoryChanges(reason="decided, and never in force")
    chain.commit(directory=successor(chain.state.directories[-1].directory, changes))
    chain.state = with_rekey(chain.state, rekey_directory(chain))
    chain.commit(directory=chain.state.directories[-1].directory, proposer="e")
    assert [item.effective_height for item in chain.state.directories] == [1, 3, 2]
    assert {chain.state.directory_at(height).epoch for height in (2, 3)} == {3}


def test_first_directory_cannot_have_zero_activation_delay(text_snapshot):
    first = dataclasses.replace(first_directory({"a": 1}), activation_delay=0, signatures=())
    with pytest.raises(InvalidField, match=r"^activation_delay: ") as caught:
        check_first_directory(signed(first, "gov"))
    assert str(caught.value) == text_snapshot
