"""The PettingZoo environment, checked with PettingZoo's own conformance tests among others."""

import copy
import dataclasses
import pickle
import random
from functools import partial

import numpy as np
import pytest
from gymnasium import spaces
from pettingzoo.test import parallel_api_test, parallel_seed_test

from agentworld.pettingzoo import WorldEnv
from agentworld.world import RuleFailed, RuleFailedWarning
from agentworld_core.errors import InvalidField
from tests.unit.agentworld.scripts import create_script_fixture
from tests.unit.agentworld.test_world import COUNTER


class Counting(WorldEnv):
    def __init__(self):
        seen = spaces.Box(0, 2**40, (2,), np.int64)
        super().__init__([COUNTER], ["ada", "bob"], action_space=spaces.Discrete(4), observation_space=seen, rounds=5)

    def action(self, agent, choice):
        return ("counter.add", {"by": int(choice)}) if choice else None

    def observe(self, agent):
        return np.array(self.world.module_state("counter") or [0, 0], np.int64)

    def rewards(self, events):
        return {event.data["actor"]: float(event.data["by"]) for event in events if event.name == "counter.changed"}


def test_environment_passes_the_pettingzoo_conformance_tests():
    parallel_api_test(Counting(), num_cycles=20)
    parallel_seed_test(Counting, num_cycles=3)


@pytest.mark.quick
def test_one_step_is_one_block():
    env = Counting()
    env.reset(seed=1)
    height = env.world.height
    observations, rewards, _, over, infos = env.step({"ada": 3, "bob": 0})
    assert env.world.height == height + 1
    assert (list(observations["bob"]), rewards) == ([3, 1], {"ada": 3.0, "bob": 0.0})
    assert infos["ada"]["receipt"].ok
    assert infos["ada"]["receipt"].event_count > 0  # a subclass that overrides observe gets the whole receipt
    assert not infos["bob"]
    assert not any(over.values())


@pytest.mark.parametrize("copied", [copy.copy, copy.deepcopy, lambda env: pickle.loads(pickle.dumps(env))])
def test_copied_environments_have_independent_worlds(copied):
    """Libraries that train on many environments in parallel copy one, either before or after its reset."""
    first = Counting()
    second = copied(first)
    for env in (first, second):
        env.reset(seed=1)
    first.step({"ada": 3, "bob": 0})
    third = copied(first)
    for env in (second, third):
        env.step({"ada": 1, "bob": 1})
    assert [list(env.observe("ada")) for env in (first, second, third)] == [[3, 1], [2, 2], [5, 3]]


CARDS = """
from agentworld import chance, emit, on, refuse, rows, view

hands = rows("hands", private=True)


@on("agent.register")
def deal(state, action):
    hands[action.actor] = chance(9)


@on("cards.draw")
def draw(state, action):
    hands[action.actor] = chance(9)
    for _ in range(hands[action.actor]):
        emit("cards.drawn", to=[action.actor], agent=action.actor)


@on("cards.fail")
def fail(state, action):
    raise ValueError(f"ada holds {hands['ada']}")


@on("cards.think")
def think(state, action):
    return sum(number for number in range(5_000))


@on("cards.fold")
def fold(state, action):
    refuse("nobody folds")


@view
def see(state, agent):
    return hands[agent]
"""
MOVES = DRAW, FOLD, FAIL, THINK = "draw", "fold", "fail", "think"
BOTH_MODES = pytest.mark.parametrize("fast", [False, True])


class Cards(WorldEnv):
    def __init__(self, rules, **options):
        choices, hand = spaces.Discrete(2), spaces.Discrete(10)
        super().__init__([rules], ["ada", "bob"], action_space=choices, observation_space=hand, rounds=5, **options)

    def action(self, agent, choice):
        return f"cards.{choice if choice in MOVES else MOVES[choice]}", {}

    def encode_view(self, view):
        return np.int64(view["views"]["cards"])

    def rewards(self, events):
        return {event.data["agent"]: 1.0 for event in events if event.name == "cards.drawn"}


@pytest.fixture
def cards(save_script):
    return partial(Cards, save_script("cards.py", CARDS))


@BOTH_MODES
def test_environment_with_a_view_passes_the_conformance_tests(cards, fast):
    parallel_api_test(cards(fast=fast, strict=True), num_cycles=20)
    parallel_seed_test(partial(cards, fast=fast, strict=True), num_cycles=5)


def test_both_modes_and_their_copies_play_the_same_episode(cards):
    real, fast = cards(), cards(fast=True)
    assert real.reset(seed=3) == fast.reset(seed=3)
    envs = [real, fast, copy.copy(fast), pickle.loads(pickle.dumps(fast))]
    for _ in range(5):
        first, *others = (env.step({"ada": DRAW, "bob": FOLD})[:4] for env in envs)
        assert others == [first] * 3
        assert first[0] == real.world.rows("cards", "hands")
    fast.world.verify()


@BOTH_MODES
def test_infos_reveal_nothing_about_the_other_agent(cards, fast):
    """Ada's card determines the number of her events, and the error of Bob's failing action quotes it."""
    env, cards_of_ada, receipts_of_bob = cards(fast=fast, strict=False), set(), set()
    for seed in range(4):
        env.reset(seed=seed)
        with pytest.warns(RuleFailedWarning, match="ada holds"):
            observations, *_, infos = env.step({"ada": DRAW, "bob": FAIL})
        cards_of_ada.add(observations["ada"])
        receipts_of_bob.add(dataclasses.replace(infos["bob"]["receipt"], action_id=""))
    assert len(cards_of_ada) > 1
    (receipt,) = receipts_of_bob
    assert (receipt.ok, receipt.code, receipt.position) == (False, "rule_failed", 0)
    assert env.step({"ada": DRAW, "bob": FOLD})[4]["bob"]["receipt"].message == "cards refuses it: nobody folds"


def test_fuel_limit_reaches_the_world(cards):
    default, limited = cards(strict=True), cards(strict=True, fuel_limit=1_000_000)
    for env in (default, limited):
        env.reset(seed=1)
    assert default.step({"ada": THINK, "bob": FOLD})[4]["ada"]["receipt"].results == {"cards": sum(range(5_000))}
    with pytest.raises(RuleFailed, match="out_of_fuel"):
        limited.step({"ada": THINK, "bob": FOLD})


def test_time_passes_by_step_ms_and_a_failed_beat_is_reported_although_no_agent_acts(save_script):
    class Resting(Cards):
        def action(self, agent, choice):
            return None

    failing_beat = "\nfrom agentworld import every_beat\n@every_beat(2)\ndef fall(state):\n    state['missing']\n"
    env = Resting(save_script("cards.py", CARDS + failing_beat), step_ms=2_000, fast=True)
    env.reset(seed=1)
    with pytest.raises(RuleFailed, match="in fall"):
        env.step({"ada": 0, "bob": 0})


def test_environment_without_an_observation_names_both_methods():
    env = WorldEnv([], ["ada"], action_space=spaces.Discrete(1), observation_space=spaces.Discrete(1))
    with pytest.raises(TypeError, match=r"override encode_view\(\) or observe\(\)"):
        env.reset()


RACE = """
from agentworld import chance, emit, on

PRIZE = 1


@on("race.run")
def run(state, action):
    if state.get("time_ms") != action.time_ms:
        state["time_ms"] = action.time_ms
        emit("race.won", agent=action.actor, prize=PRIZE, luck=chance(10**9))
"""
RUNNERS = ["ada", "bob", "eve"]


class Race(WorldEnv):
    """The agent whose action is executed first wins the step."""

    def __init__(self, rules, agents=RUNNERS, **options):
        space = spaces.Discrete(1)
        super().__init__(rules, agents, action_space=space, observation_space=space, step_ms=1, fast=True, **options)

    def action(self, agent, choice):
        return "race.run", {}

    def encode_view(self, view):
        return 0

    def rewards(self, events):
        return {event.data["agent"]: event.data["prize"] for event in events if event.name == "race.won"}

    def play(self, seed=None, steps=10):
        self.reset(seed=seed)
        for _ in range(steps):
            self.step(dict.fromkeys(self.agents, 0))
        return [event.data for event in self.world.events("race.won")]


race = create_script_fixture("race.py", RACE)


def test_no_agent_acts_first_more_often_than_the_others(race):
    def winners(env, seed):
        return [win["agent"] for win in env.play(seed, steps=90)]

    env = Race([race])
    first = winners(env, 1)
    assert all(20 <= first.count(name) <= 40 for name in RUNNERS)
    assert first not in (winners(env, None), winners(env, 2))
    assert first == winners(Race([race], RUNNERS[::-1]), 1)


def test_environments_without_a_seed_play_different_episodes_and_a_generator_is_no_seed(race):
    env = Race([race])
    with pytest.raises(InvalidField, match="draw one"):
        env.reset(seed=random.Random(1))
    env.reset()
    assert env.play() != copy.copy(env).play() != Race([race]).play()
    assert copy.copy(env).play() != copy.copy(env).play()


def test_every_episode_has_the_parameters_and_the_rules_that_the_environment_was_created_with(tmp_path):
    (race := tmp_path / "race.py").write_text(RACE)
    env = Race(str(race), PRIZE=5)
    race.write_text(RACE.replace("prize=PRIZE", "prize=0"))
    assert [win["prize"] for win in pickle.loads(pickle.dumps(env)).play(steps=1)] == [5]
    with pytest.raises(TypeError, match=r"reset\(seed="):
        Race([race], seed=1)
