"""The stop of the world's clock that a batch states."""

from dataclasses import replace

import pytest

from agentworld_core.codec import encode
from agentworld_core.errors import StateMismatch
from agentworld_core.ledger.block import EarlyExecution, action_root_of, make_block
from agentworld_core.ledger.fork_state import export_fork_state
from agentworld_core.ledger.genesis import chain_from_genesis, genesis_state
from agentworld_core.ledger.validate import check_block
from agentworld_core.world.events import upgrade_protocol
from agentworld_core.world.kernel import replay_events
from agentworld_core.world.state import RUNNING_CLOCK, StateDraft, read_clock
from tests.unit.core.ledger.chains import PARAMETERS, header, make_genesis, resign
from tests.unit.core.ledger.test_fork_state import fork_genesis
from tests.unit.core.membership.worlds import signer


def start(rules: int = RUNNING_CLOCK):
    return chain_from_genesis(make_genesis(parameters=replace(PARAMETERS, rules=rules)))


def propose(chain, ran_ms):
    """Return the block, the batch and the execution for 100 ms after the head."""
    return make_block(chain, (), replace(header(chain), ran_ms=ran_ms), signer("a"))


@pytest.mark.parametrize(("ran_ms", "clock_ms"), [(None, 100), (0, 0), (30, 30), (5000, 100)])
def test_validators_and_the_journal_arrive_at_the_running_time_of_the_proposer(ran_ms, clock_ms):
    chain = start()
    block, batch, _ = propose(chain, ran_ms)
    execution = check_block(chain, block, batch)
    assert (read_clock(execution.tree), batch.stopped_ms) == (clock_ms, 100 - clock_ms)
    assert replay_events(chain.tree, execution.events).root == block.state_root


@pytest.mark.parametrize(("rules", "stopped_ms"), [(RUNNING_CLOCK, 101), (RUNNING_CLOCK - 1, 1)])
def test_a_block_cannot_turn_the_clock_back_or_stop_one_that_does_not_exist(rules, stopped_ms):
    chain = start(rules)
    block, batch, _ = propose(chain, None)
    batch = resign(replace(batch, stopped_ms=stopped_ms), "a")
    with pytest.raises(StateMismatch) as error:
        check_block(chain, resign(replace(block, action_root=action_root_of(batch)), "a"), batch)
    assert error.value.field == "batch.stopped_ms"


def test_a_stop_leaves_the_bytes_of_an_older_world_alone():
    chain = start(RUNNING_CLOCK - 1)
    assert [*map(encode, propose(chain, 0)[:2])] == [*map(encode, propose(chain, None)[:2])]


def test_a_preview_does_not_stand_in_for_a_block_with_a_stop():
    chain = start()
    block, batch, _ = propose(chain, 30)
    early = EarlyExecution(batch_id=batch.batch_id, execution=propose(chain, None)[2])
    assert read_clock(check_block(chain, block, batch, early=early).tree) == 30


def test_the_clock_starts_with_an_upgrade():
    draft = StateDraft(propose(start(RUNNING_CLOCK - 1), None)[2].tree)
    assert read_clock(draft.tree()) is None
    upgrade_protocol(draft, RUNNING_CLOCK)
    assert read_clock(draft.tree()) == 0


def test_a_fork_continues_the_clock_whenever_it_is_created():
    block, _, execution = propose(start(), 30)
    genesis = fork_genesis(export_fork_state(execution.chain_after(block)))
    assert read_clock(genesis_state(replace(genesis, created_at_ms=genesis.created_at_ms + 60_000))) == 30
