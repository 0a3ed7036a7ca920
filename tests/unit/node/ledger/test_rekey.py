"""A ledger accepts a rekey (new validators named by governance alone) only if the old ones have lost their keys."""

import pytest

from agentworld_core.errors import StateMismatch
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.ledger.records import create_log_start
from tests.unit.core.ledger.test_rekey import NEW, rekeyed_chain


async def test_a_validator_with_a_valid_key_refuses_a_rekey_that_replaces_it(tmp_path, text_snapshot):
    chain = rekeyed_chain()
    bundle = chain.propose(directory=chain.state.directories[-1].directory, proposer="e", voters=NEW)
    ledger = Ledger.open(tmp_path, chain.genesis)
    await ledger.apply(chain.bundles[0])
    ledger.is_replaced_by = lambda _directory, _height: True
    with pytest.raises(StateMismatch) as caught:
        await ledger.apply(bundle)
    assert str(caught.value) == text_snapshot
    ledger.is_replaced_by = lambda _directory, _height: False  # its key is lost, or it never had a valid one
    assert await ledger.apply(bundle)
    ledger.close()


async def test_a_rekey_activates_at_its_height_even_after_a_restart(tmp_path):
    chain = rekeyed_chain()
    directory = chain.state.directories[-1].directory
    for begun in (False, True):
        ledger = Ledger.open(tmp_path, chain.genesis)
        ledger.schedule_rekey(1, directory)
        if not begun:
            assert ledger.directory_at(1).epoch == 1
            await ledger.apply(chain.bundles[0])
        assert ledger.directory_at(2) == directory
        ledger.close()


def test_the_log_start_lists_a_rekey_only_after_its_block_is_committed():
    chain = rekeyed_chain()
    directory = chain.state.directories[-1].directory
    assert not create_log_start(chain.state).directories  # it is stored with the block
    chain.commit(directory=directory, proposer="e")
    assert [item.epoch for item in create_log_start(chain.state).directories] == [2]
