"""The examples of published models, compared with real runs of the packages Mesa and axelrod."""

import functools
import inspect
import runpy
import statistics
from types import SimpleNamespace

import pytest

from agentworld.world import World
from agentworld_client.errors import ActionNotTaken
from tests.readme import ROOT

# The examples cannot be imported by name, because libp2p installs a package named "examples".
boltzmann = SimpleNamespace(**runpy.run_path(str(ROOT / "examples/boltzmann/run.py")))
tournament = SimpleNamespace(**runpy.run_path(str(ROOT / "examples/tournament/play.py")))
FORMS = [boltzmann.ByAction, boltzmann.ByRule]
SEEDS, STEPS = range(30), 30
COMPARED_STEPS = (1, 3, 10, STEPS)


@pytest.fixture(scope="module")
def mesa_runs():
    """The Gini coefficient after each step of Mesa's own example, for each seed."""
    from mesa.examples.basic.boltzmann_wealth_model.model import BoltzmannScenario, BoltzmannWealth

    runs = []
    for seed in SEEDS:
        model = BoltzmannWealth(BoltzmannScenario(n=100, width=10, height=10, rng=seed))
        for _ in range(STEPS):
            model.step()
        runs.append(model.datacollector.model_vars["Gini"][1:])
        assert boltzmann.gini([agent.wealth for agent in model.agents]) == pytest.approx(runs[-1][-1])
    return runs


def largest_deviation(form, mesa_runs, *, side):
    """Return the largest difference between our mean Gini coefficient and Mesa's, in standard errors."""
    runs = [boltzmann.run(form(100, side, seed, fast=True, record=False), STEPS) for seed in SEEDS]
    deviations = []
    for step in COMPARED_STEPS:
        ours, theirs = [run[step - 1]["gini"] for run in runs], [run[step - 1] for run in mesa_runs]
        error = ((statistics.variance(ours) + statistics.variance(theirs)) / len(SEEDS)) ** 0.5
        deviations.append(abs(statistics.mean(ours) - statistics.mean(theirs)) / error)
    return max(deviations)


@pytest.mark.parametrize("form", FORMS)
def test_boltzmann_wealth_is_within_the_spread_of_mesa(form, mesa_runs):
    assert largest_deviation(form, mesa_runs, side=10) < 3


def test_the_comparison_with_mesa_detects_another_grid(mesa_runs):
    assert largest_deviation(boltzmann.ByRule, mesa_runs, side=13) > 3


@pytest.mark.parametrize("form", FORMS)
def test_a_hundred_agents_run_in_the_kernel_with_the_default_fuel_as_in_the_fast_mode(form):
    real, fast = form(100, seed=1), form(100, seed=1, fast=True)
    assert boltzmann.run(real, 5) == boltzmann.run(fast, 5)
    assert real.wealth() == fast.wealth()
    assert sum(real.wealth()) == 100
    assert max(real.wealth()) > 1


def test_ten_thousand_agents_fit_into_the_state():
    model = boltzmann.ByRule(10_000, 100, fast=True, record=False)
    boltzmann.run(model, 2)
    assert len(model.wealth()) == sum(model.wealth()) == 10_000


@pytest.fixture(scope="module")
def axelrod():
    """The package axelrod. Its import parses the same few functions 12,000 times, which takes 20 s without a cache."""
    get_source = functools.cache(inspect.getsource)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(inspect, "getsource", lambda function: get_source(getattr(function, "__func__", function)))
        import axelrod
    return axelrod


@pytest.mark.parametrize(("fast", "turns"), [(True, 50), (False, 5)])
def test_the_tournament_has_the_scores_of_axelrod(axelrod, fast, turns):
    names = list(tournament.STRATEGIES)
    peer = axelrod.Tournament([getattr(axelrod, name)() for name in names], turns=turns, repetitions=1)
    expected = {name: score for name, (score,) in zip(names, peer.play(progress_bar=False).scores, strict=True)}
    assert tournament.scores(tournament.play(turns, fast=fast)) == expected


def test_a_move_in_the_tournament_is_sealed_until_the_opponent_has_moved():
    seen_by_bob = []
    for move in "CD":
        world = World([ROOT / "examples/tournament/dilemma.py"], strict=True, fast=True, TURNS=1)
        ada, bob = world.agents(["ada", "bob"])
        ada.act("dilemma.play", against="bob", move=move)
        seen_by_bob.append((bob.view(), world.events(seen_by="bob")))
    assert seen_by_bob[0] == seen_by_bob[1]
    with pytest.raises(ActionNotTaken, match="already moved"):
        ada.act("dilemma.play", against="bob", move="C")
    bob.act("dilemma.play", against="ada", move="C")
    assert bob.view()["views"]["dilemma"] == {"ada": {"mine": "C", "theirs": "D"}}
    with pytest.raises(ActionNotTaken, match="match is over"):
        ada.act("dilemma.play", against="bob", move="C")
