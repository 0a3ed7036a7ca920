"""No action of a client overtakes one that it has yet to send again."""

import random
from collections import deque
from types import SimpleNamespace

import pytest

from agentworld_core.errors import Busy, InvalidField
from agentworld_core.ordering.refusals import RefusedActions

BUSY = Busy("is full")


def action(nonce, actor_id="ada", public_key=b"key"):
    return SimpleNamespace(actor_id=actor_id, public_key=public_key, nonce=nonce, action_id=f"{actor_id} {nonce}")


def test_a_refusal_blocks_only_the_higher_nonces_of_its_agent_and_key():
    refused = RefusedActions(lambda _: False)
    refused.record(action(5), BUSY)
    actions = [action(6), action(5), action(4), action(6, actor_id="bob"), action(6, public_key=b"new")]
    assert [*map(refused.check_admission, actions)] == [BUSY, None, None, None, None]


@pytest.mark.parametrize("error", [None, InvalidField("is wrong")])
def test_a_final_result_lifts_the_block(error):
    refused = RefusedActions(lambda _: False)
    refused.record(action(5), BUSY)
    refused.record(action(5), error)
    assert (refused.check_admission(action(6)), refused.count) == (None, 0)


def test_a_queued_retry_lets_later_actions_into_the_queue_but_not_into_the_mempool():
    refused = RefusedActions(lambda _: False)
    refused.record(action(5), BUSY)
    assert [refused.check_arrival(action(nonce)) for nonce in (6, 5, 6)] == [BUSY, None, None]
    assert refused.check_admission(action(6)) is BUSY


def test_obsolete_refusals_are_forgotten():
    refused = RefusedActions(lambda refusal: refusal.nonce < 7)
    for nonce in (5, 6, 7):
        refused.record(action(nonce), BUSY)
    assert [refused.check_admission(action(nonce)) for nonce in (7, 8)] == [None, BUSY]
    assert refused.count == 1


def test_an_incomplete_record_blocks_everything():
    refused = RefusedActions(lambda _: False, max_size=2)
    for name in ("ada", "bob", "bob", "cy"):
        assert not refused.has_overflowed
        refused.record(action(5, actor_id=name), BUSY)
    assert (refused.has_overflowed, refused.count) == (True, 2)
    assert refused.check_admission(action(6, actor_id="cy")) is refused.check_arrival(action(1)) is BUSY


@pytest.mark.parametrize("seed", range(20))
def test_actions_are_admitted_in_order_however_they_are_refused_and_retried(seed):
    rng, refused = random.Random(seed), RefusedActions(lambda _: False)
    new, to_retry, queue, admitted = deque(range(20)), [], deque(), []

    def settle(nonce, error):
        refused.record(action(nonce), error)
        (admitted if error is None else to_retry).append(nonce)

    while len(admitted) < 20:
        error = BUSY if rng.random() < 0.2 else None
        if queue and rng.random() < 0.5:
            nonce = queue.popleft()
            settle(nonce, refused.check_admission(action(nonce)) or error)
        elif new or to_retry:
            is_retry = to_retry and (not new or rng.random() < 0.5)
            nonce = to_retry.pop(rng.randrange(len(to_retry))) if is_retry else new.popleft()
            if error := refused.check_arrival(action(nonce)) or error:
                settle(nonce, error)
            else:
                queue.append(nonce)
    assert (admitted, refused.count) == ([*range(20)], 0)
