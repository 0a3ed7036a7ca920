"""Speculative module calls give the same results as calls that are made when the kernel reaches each action."""

from __future__ import annotations

import gc
import random
from collections import Counter

import pytest

from agentworld.world import World
from agentworld_core.world.modules.speculation import SpeculativeCalls
from agentworld_core.world.state import StateDraft
from agentworld_sandbox import WasmSandbox
from tests.prerequisites import needs_native

TOWN = """
from agentworld import agent, chance, emit, every_beat, near, on, on_event, refuse, remove, rows, start

start({"given": 0})
players = rows("players")
lent = rows("loans", "bank")


@on("town.join")
def join(state, action):
    if action.actor in players:
        refuse("is here")
    players[action.actor] = {"gold": 9}
    return len(players)


@on("town.give")
def give(state, action):
    to = action.payload["to"]
    if agent(action.actor).position == agent(to).position:
        refuse("stand on one place")
    players[action.actor]["gold"] -= 1
    players[to]["gold"] += 1
    if players[action.actor]["gold"] < 0:
        refuse("too little gold")
    state["given"] += 1
    emit("town.given", by=to, chance=chance(6))


@on("town.meet")
def meet(state, action):
    return [one.id for one in near(*agent(action.actor).position, 2)]


@on("town.leave")
def leave(state, action):
    del players[action.actor]


@on("town.owes")
def owes(state, action):
    return lent.get(action.actor)


@on_event("bank.lent")
def more(state, event):
    if event.payload["to"] in players:
        players[event.payload["to"]]["gold"] += 2


@on("agent.move")
def moves(state, action):
    if action.payload["to"][0] == 3:
        refuse("a wall")


@on("town.expel")
def expel(state, action):
    remove(action.payload["to"], "unwanted")
    return agent(action.payload["to"]) is not None


@on("agent.leave")
def bequeath(state, action):
    if players.get(action.actor, {"gold": 0})["gold"] == 8:
        refuse("eight")
    return agent(action.actor).position


@on_event("agent.left")
def forget(state, event):
    state["given"] += players.pop(event.payload["agent_id"], {"gold": 0})["gold"]


@every_beat()
def starve(state):
    remove(f"a{chance(30)}")
"""
BANK = """
from agentworld import emit, on, refuse, rows

loans = rows("loans")
players = rows("players", "town")


@on("bank.lend")
def lend(state, action):
    if players[action.actor]["gold"] > 12:
        refuse("is rich")
    loans[action.actor] = {"owes": loans.get(action.actor, {"owes": 0})["owes"] + 2}
    emit("bank.lent", by=action.actor)


@on("town.give")
@on("town.expel")
def look(state, action):
    if players.get(action.actor, {"gold": 0})["gold"] == 7:
        refuse("seven")
"""
KINDS = ["town.join", "town.give", "town.meet", "town.leave", "town.owes", "bank.lend", "agent.move"]
KINDS += ["town.expel", "agent.leave", "agent.register"]


@pytest.mark.slow
@needs_native
@pytest.mark.filterwarnings("ignore::agentworld.world.RuleFailedWarning")  # some actions fail on purpose
def test_speculation_does_not_change_the_results_of_modules_that_read_each_other(tmp_path, monkeypatch):
    early = []
    ask = SpeculativeCalls.take

    def counted(self, *given):
        answer = ask(self, *given)
        if answer is not None:
            early.append(answer)
        return answer

    monkeypatch.setattr(SpeculativeCalls, "take", counted)
    scripts = [tmp_path / "town.py", tmp_path / "bank.py"]
    for script, text in zip(scripts, (TOWN, BANK), strict=True):
        script.write_text(text)
    refused, left = 0, Counter()
    for seed in range(6):
        in_a_row = _play(scripts, seed)
        with monkeypatch.context() as patch:
            patch.setattr(WasmSandbox, "call_in_a_row", lambda *_, **__: [])
            assert _play(scripts, seed) == in_a_row
        refused += sum(not receipt.ok for _, receipts, _ in in_a_row for receipt in receipts)
        left.update((bool(one.caused_by), "module_id" in one.data) for *_, events in in_a_row for one in events)
    assert len(left) == 3, "agents are to leave, and to be removed for actions and at beats"
    assert refused > 100, "too little went wrong"
    assert len(early) > 300, "hardly any call was made in a row"


def _play(scripts, seed):
    """Execute blocks of random actions. Return the state root, receipts and ``agent.left`` events of each."""
    dice, world = random.Random(seed), World(scripts, seed=seed)
    agents = world.agents([f"a{number}" for number in range(10)])
    found = []
    for _ in range(10):
        # In some blocks nearly all actions have one kind, so many speculative results are usable. In others few are.
        weights = [3, dice.choice([3, 30]), 1, 0.3, 0.5, 3, dice.choice([0.5, 5]), 0.4, 0.4, dice.choice([1, 5])]
        kinds = dice.choices(KINDS, weights, k=40)
        actions = [dice.choice(agents).action(kind, **_payload(kind, dice)) for kind in kinds]
        start = world.height + 1
        receipts = world.step(actions, ms=1000)
        found.append((world.state_root, receipts, world.events("agent.left", start=start)))
    return found


def _payload(kind, dice):
    if kind in ("agent.move", "agent.register"):
        return {"to" if kind == "agent.move" else "position": [dice.randrange(5), dice.randrange(5)]}
    return {"to": f"a{dice.randrange(10)}"} if kind in ("town.give", "town.expel") else {}


QUEUE = """
from agentworld import near, on, rows

queue = rows("queue")


@on("queue.push")
def push(state, action):
    queue[action.payload["key"]] = 1


@on("queue.pop")
def pop(state, action):
    key, _ = next(queue.range("", limit=1))
    del queue[key]
    return key


@on("queue.look")
def look(state, action):
    return len(near(0, 0, 50))
"""


@pytest.fixture
def queue_world(tmp_path):
    (script := tmp_path / "line.py").write_text(QUEUE)
    return World([script])


@pytest.mark.slow
@needs_native
def test_speculative_scans_see_the_rows_that_earlier_calls_have_changed(queue_world, monkeypatch):
    ada = queue_world.agent("ada")
    monkeypatch.setattr(WasmSandbox, "call", lambda *_: pytest.fail("a call was repeated at its turn"))
    keys = [f"{number:02}" for number in range(12)]
    actions = [ada.action("queue.push", key=key) for key in reversed(keys)] + [ada.action("queue.pop") for _ in keys]
    assert [receipt.results["line"] for receipt in queue_world.step(actions)[12:]] == keys


@pytest.fixture
def calls(monkeypatch):
    """The length of each run of calls, and 1 for each single call."""
    lengths, call, call_in_a_row = [], WasmSandbox.call, WasmSandbox.call_in_a_row
    monkeypatch.setattr(WasmSandbox, "call", lambda *args: lengths.append(1) or call(*args))
    monkeypatch.setattr(
        WasmSandbox, "call_in_a_row", lambda *args, **kw: lengths.append(len(args[2])) or call_in_a_row(*args, **kw)
    )
    return lengths


@needs_native
def test_a_kind_whose_scans_are_always_stale_is_not_speculated_again_in_the_step(queue_world, calls):
    ada, actions = queue_world.agent("ada"), []
    for x in [500, 0] * 10:
        actions += ada.action("agent.move", to=[x, 0]), ada.action("queue.look")
    assert [receipt.results["line"] for receipt in queue_world.step(actions)[1::2]] == [0, 1] * 10
    assert [length for length in calls if length > 1] == [8]


@needs_native
def test_a_stale_result_leaves_the_later_results_of_its_run_in_use(queue_world, calls):
    ada = queue_world.agent("ada")
    actions = [ada.action("queue.push", key="a"), ada.action("agent.move", to=[500, 0]), ada.action("queue.look")]
    actions += [ada.action("queue.push", key=key) for key in "bcd"]
    assert queue_world.step(actions)[2].results["line"] == 0
    assert calls == [5, 1]


@needs_native
@pytest.mark.parametrize("completed", [3, 0], ids=["between two calls", "in the first call"])
def test_a_pause_that_ends_a_run_does_not_end_speculation(queue_world, calls, monkeypatch, completed):
    ada, call_in_a_row = queue_world.agent("ada"), WasmSandbox.call_in_a_row

    def pause_in_the_first_run(*args, **options):
        results = call_in_a_row(*args, **options)
        return results[:completed] if len(calls) == 1 else results

    monkeypatch.setattr(WasmSandbox, "call_in_a_row", pause_in_the_first_run)
    assert all(receipt.ok for receipt in queue_world.step([ada.action("queue.push", key=str(n)) for n in range(40)]))
    assert calls.count(1) <= 1


@needs_native
@pytest.mark.filterwarnings("ignore::agentworld.world.RuleFailedWarning")
def test_a_kind_whose_calls_keep_failing_is_not_speculated_again_in_the_step(queue_world, calls):
    ada = queue_world.agent("ada")
    assert not any(receipt.ok for receipt in queue_world.step([ada.action("queue.pop") for _ in range(20)]))
    assert [length for length in calls if length > 1] == [8, 4, 2]


@pytest.mark.slow
def test_a_step_frees_its_draft_without_the_garbage_collector(queue_world):
    def count_drafts():
        return sum(type(item) is StateDraft for item in gc.get_objects())

    ada = queue_world.agent("ada")
    actions = [ada.action("queue.look") for _ in range(3)]
    gc.disable()
    try:
        before = count_drafts()
        queue_world.step(actions)
        assert count_drafts() == before
    finally:
        gc.enable()


@pytest.mark.slow
@pytest.mark.usefixtures("with_and_without_native")
def test_an_agent_id_with_a_trailing_slash_matches_no_agent_and_hides_none(tmp_path):
    (script := tmp_path / "town.py").write_text(
        "from agentworld import agent, on\n"
        "@on('town.see')\n"
        "def see(state, action):\n"
        "    return agent(action.payload['who']) is not None\n"
    )
    world = World([script])
    ada, bob, _ = world.agents(["ada", "bob", "eve"])
    actions = [ada.action("town.see", who="ada"), bob.action("agent.move", to=[5, 5])]
    actions += [ada.action("town.see", who=who) for who in ("bob/", "eve/", "eve")]
    receipts = world.step(actions)
    assert [receipt.message for receipt in receipts] == [""] * 5
    assert [receipt.results["town"] for receipt in receipts[2:]] == [False, False, True]
