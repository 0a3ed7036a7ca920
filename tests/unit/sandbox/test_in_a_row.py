"""Calls that are made in a row before their turn: a world comes to the same as when each is made at its turn."""

from __future__ import annotations

import random

import pytest

from agentworld.world import World
from agentworld_core import native
from agentworld_core.world.modules.in_a_row import CallsInARow
from agentworld_sandbox import WasmSandbox

TOWN = """
from agentworld import agent, chance, emit, near, on, on_event, refuse, rows, start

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
    emit("town.given", to=to, chance=chance(6))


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
    emit("bank.lent", to=action.actor)


@on("town.give")
def look(state, action):
    if players.get(action.actor, {"gold": 0})["gold"] == 7:
        refuse("seven")
"""
KINDS = ["town.join", "town.give", "town.meet", "town.leave", "town.owes", "bank.lend", "agent.move"]


@pytest.mark.skipif(native.library is None, reason="agentworld_native is not installed: no calls are made in a row")
def test_two_modules_that_change_what_the_other_reads_come_to_the_same(tmp_path, monkeypatch):
    early = []
    ask = CallsInARow.answer

    def counted(self, *given):
        answer = ask(self, *given)
        if answer is not None and self._used > 1:  # the first in a row is made at its turn
            early.append(answer)
        return answer

    monkeypatch.setattr(CallsInARow, "answer", counted)
    scripts = [tmp_path / "town.py", tmp_path / "bank.py"]
    for script, text in zip(scripts, (TOWN, BANK), strict=True):
        script.write_text(text)
    refused = 0
    for seed in range(6):
        in_a_row = _play(scripts, seed)
        with monkeypatch.context() as patch:
            patch.setattr(WasmSandbox, "call_in_a_row", lambda *_, **__: [])
            assert _play(scripts, seed) == in_a_row
        refused += sum(not receipt.ok for _, receipts in in_a_row for receipt in receipts)
    assert refused > 100, "too little went wrong"
    assert len(early) > 300, "hardly any call was made in a row"


def _play(scripts, seed):
    """Returns what becomes of blocks of random actions: roots, and receipts with their events."""
    dice, world = random.Random(seed), World(scripts, seed=seed)
    agents = world.agents([f"a{number}" for number in range(10)])
    found = []
    for _ in range(10):
        # In some blocks nearly all do the same, so that many calls in a row count; in others hardly any does.
        kinds = dice.choices(KINDS, [3, dice.choice([3, 30]), 1, 0.3, 0.5, 3, dice.choice([0.5, 5])], k=40)
        actions = [dice.choice(agents).action(kind, **_payload(kind, dice)) for kind in kinds]
        receipts = world.step(actions)
        found.append((world.state_root, receipts))
    return found


def _payload(kind, dice):
    if kind == "agent.move":
        return {"to": [dice.randrange(5), dice.randrange(5)]}
    return {"to": f"a{dice.randrange(10)}"} if kind == "town.give" else {}


@pytest.mark.usefixtures("with_and_without_native")
def test_a_key_that_is_nearly_that_of_an_agent_is_nobodys_and_hides_nobody(tmp_path):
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
