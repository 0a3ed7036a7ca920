"""The speed of the fast mode on Boltzmann wealth, relative to Mesa's own example of that model."""

from __future__ import annotations

import gc
import runpy
import time
from collections.abc import Callable
from importlib.metadata import version
from pathlib import Path
from statistics import median

from tests.bench.report import ROOT, Result

# The example cannot be imported by name, because libp2p installs a package named "examples".
EXAMPLE = runpy.run_path(str(ROOT / "examples/boltzmann/run.py"))
# The description and the goal of each form.
FORMS = {"ByAction": ("one action per agent", 1 / 4), "ByRule": ("one rule steps all agents", 1 / 2)}
SIZES = (1_000, 10_000)
AGENT_STEPS_PER_RUN = 50_000
# With 1,000 agents, the Gini coefficients of two runs of the same model differ by about 0.015.
MAX_GINI_DIFFERENCE = 0.08


def compare_with_mesa(work_dir: Path, quick: bool) -> list[Result]:
    return [_compare(form, agents, quick) for form in FORMS for agents in (SIZES[:1] if quick else SIZES)]


def _compare(form: str, agents: int, quick: bool) -> Result:
    """Step both models in turn. The order alternates, so that a drift of the machine favors neither."""
    from mesa.examples.basic.boltzmann_wealth_model.model import BoltzmannWealth  # slow, and no other subject needs it

    pairs, steps = (2, 1) if quick else (9, AGENT_STEPS_PER_RUN // agents)
    side = round(agents**0.5)
    ours = EXAMPLE[form](agents, side, seed=1, fast=True, record=False)
    theirs = BoltzmannWealth(agents, side, side, seed=1)

    def step_mesa() -> None:
        theirs.agents.shuffle_do("step")  # the model's own step without its data collection

    order = [ours.step, step_mesa]
    rates: dict[Callable[[], None], list[float]] = {step: [] for step in order}
    for step in order:
        _measure_seconds(step, steps)  # a warm-up, in which Mesa caches the neighbors of its cells
    for _ in range(pairs):
        for step in order:
            rates[step].append(agents * steps / _measure_seconds(step, steps))
        order.reverse()

    wealth = ours.wealth()
    assert len(wealth) == sum(wealth) == agents, "the number of agents or of coins has changed"
    difference = abs(EXAMPLE["gini"](wealth) - theirs.compute_gini())
    assert difference < MAX_GINI_DIFFERENCE, f"the Gini coefficients of the two models differ by {difference:.3f}"
    name, goal = FORMS[form]
    return Result(
        id="mesa",
        case=f"Boltzmann wealth in the fast mode, {agents:,} agents, {name}",
        ours=median(rates[ours.step]),
        theirs=median(rates[step_mesa]),
        unit="agent steps/s",
        headline=agents == SIZES[-1],
        peer=f"Mesa {version('mesa')}",
        ratios=[our / their for our, their in zip(rates[ours.step], rates[step_mesa], strict=True)],
        goal=goal,
    )


def _measure_seconds(step: Callable[[], None], steps: int) -> float:
    """Return the CPU time of a number of steps."""
    gc.collect()  # otherwise one model would pay for collecting the other's garbage
    started = time.process_time()
    for _ in range(steps):
        step()
    return time.process_time() - started
