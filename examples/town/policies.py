"""Two policies for a person in the town, and a trial that compares them. docs/guides/forks.md runs the sweep.

Forks with the same name, seed and rules start with the same state root. The trials of two policies with one seed are
therefore identical until the first decision that differs, which ``agentworld compare`` finds in their archives.
"""

import random

from people import habit


def worker(person, rng):
    """Always work."""
    return "town.work", {}


def trader(person, rng):
    """Follow the habit of the town's people."""
    return habit(person, rng, 100)


POLICIES = {"worker": worker, "trader": trader}


def trial(baseline, seed, policy, tax):
    """Play 30 steps with one policy in a fork of the baseline, and return the results."""
    world, rng = baseline.fork(f"run-{seed}", seed=seed, TAX=tax), random.Random(seed)
    agent = world.agent("p00007")
    for _ in range(30):
        kind, payload = POLICIES[policy](world.rows("town", "people")[agent.id], rng)
        world.step([agent.action(kind, **payload)], ms=1_000)
    person = world.rows("town", "people")[agent.id]
    return {"gold": person["gold"], "houses": person["houses"], "root": world.state_root[:8]}
