"""Small jobs run on the event loop and large jobs in a thread, with the same results."""

import threading

import pytest

from agentworld_core.world.actions import ActorCache
from agentworld_core.world.tree import Tree
from agentworld_node.action_verifier import ActionVerifier
from agentworld_node.util.aio import SMALL_BYTES, offload
from tests.unit.node.material import WORLD, agent


@pytest.mark.parametrize(("size", "small"), [(0, True), (SMALL_BYTES, True), (SMALL_BYTES + 1, False)])
async def test_only_small_jobs_run_on_the_event_loop(size, small):
    assert (await offload(size, threading.get_ident) == threading.get_ident()) is small


@pytest.mark.parametrize("size", [0, SMALL_BYTES + 1])
async def test_arguments_results_and_errors_pass_through(size):
    assert await offload(size, int, "ff", base=16) == 255
    with pytest.raises(ValueError, match="'no number'"):
        await offload(size, int, "no number")


@pytest.mark.parametrize(
    ("count", "text", "at_once"),
    [(1, "short", True), (64, "short", True), (65, "short", False), (1, "x" * 5000, False)],
)
async def test_only_small_batches_of_actions_are_verified_without_a_thread(count, text, at_once):
    key = agent("a0")
    actions = [key.act("agent.say", {"text": text}) for _ in range(count)]
    verifier = ActionVerifier(WORLD, workers=2)
    verifier.close()  # any work that needs a thread now fails
    checking = verifier.check(actions, ActorCache(Tree.empty()), {"a0"})
    if not at_once:
        with pytest.raises(RuntimeError, match="shutdown"):
            await checking
        return
    assert [action for action, _ in await checking] == actions
