"""The PettingZoo environment, checked with PettingZoo's own conformance tests among others."""

from __future__ import annotations

import copy
import pickle

import numpy as np
import pytest
from gymnasium import spaces
from pettingzoo.test import parallel_api_test, parallel_seed_test

from agentworld.pettingzoo import WorldEnv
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


def test_one_step_is_one_block():
    env = Counting()
    env.reset(seed=1)
    height = env.world.height
    observations, rewards, _, over, infos = env.step({"ada": 3, "bob": 0})
    assert env.world.height == height + 1
    assert (list(observations["bob"]), rewards) == ([3, 1], {"ada": 3.0, "bob": 0.0})
    assert infos["ada"]["receipt"].ok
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
