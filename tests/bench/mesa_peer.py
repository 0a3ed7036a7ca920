"""The speed of the fast mode on six models, relative to Mesa, and the cost of a new world."""

from __future__ import annotations

import gc
import itertools
import runpy
import time
from collections.abc import Callable
from importlib.metadata import version
from pathlib import Path
from statistics import mean, median

from agentworld.world import World
from tests.bench.mesa_models import COMPARISONS, FAST, Comparison, Simulation
from tests.bench.report import CPU_TIME, ROOT, Result

# The examples cannot be imported by name, because libp2p installs a package named "examples".
BOLTZMANN = runpy.run_path(str(ROOT / "examples/boltzmann/run.py"))
# The description and the goal of each form of Boltzmann wealth.
FORMS = {"ByAction": ("one action per agent", 1 / 4), "ByRule": ("one rule steps all agents", 1 / 2)}
SIZES = (1_000, 10_000)
AGENT_STEPS_PER_RUN = 50_000
# With 1,000 agents, the Gini coefficients of two runs of the same model differ by about 0.015.
MAX_GINI_DIFFERENCE = 0.08
PAIRS = 9


def compare_with_mesa(work_dir: Path, quick: bool) -> list[Result]:
    """Compare the agent steps per second of CPU time, in nine pairs after a warm-up, all in this process.

    Boltzmann wealth has 1,000 agents on 32 x 32 cells, or 10,000 on 100 x 100. Each side of a pair does 50,000 agent
    steps of one long run. The number of coins must not change, and the final Gini coefficients must differ by less than
    0.08.

    Wolf-sheep starts with 60 sheep and 40 wolves on 25 x 25 cells with grass. Each side does three new runs of 100
    steps, and each living animal counts as an agent. The mean populations must agree within 25%.

    The virus has 200 nodes with three links on average, ten of them infected. Each side does three new runs of 60
    steps. The mean final numbers of resistant nodes must agree within 25%.

    Hegselmann-Krause and Deffuant have a small-world network of 1,000 nodes with ten links on average. Each side does
    three new runs of 30 steps from the same opinions. The mean shifts of opinion must agree to nine digits, or for
    Deffuant, which is random, within 5%.

    Sugarscape starts with the same 200 traders on 50 x 50 cells. Each side does one new run of 40 steps. The numbers of
    trades must agree within 10%.

    For Mesa, the model's step is timed. If one rule steps all agents, ``world.step`` with one beat is timed. With one
    action per agent, the time also includes shuffling the agents and creating their actions, and for wolf-sheep reading
    which animals live and registering each child.

    The last row compares agent-world with itself. Each side creates ten fast worlds: one with a parameter value that
    the process has never seen, and the other with the same value each time.
    """
    sizes = SIZES[:1] if quick else SIZES
    return [
        *(_compare_boltzmann(form, agents, quick) for form in FORMS for agents in sizes),
        *(_compare_runs(comparison, quick) for comparison in COMPARISONS),
        _compare_creation(quick),
    ]


def _compare_boltzmann(form: str, agents: int, quick: bool) -> Result:
    """Step both models in turn. The order alternates, so that a drift of the machine favors neither."""
    from mesa.examples.basic.boltzmann_wealth_model.model import BoltzmannScenario, BoltzmannWealth  # slow to import

    pairs, steps = (2, 1) if quick else (PAIRS, AGENT_STEPS_PER_RUN // agents)
    side = round(agents**0.5)
    ours = BOLTZMANN[form](agents, side, seed=1, **FAST)
    theirs = BoltzmannWealth(BoltzmannScenario(n=agents, width=side, height=side, rng=1))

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
    difference = abs(BOLTZMANN["gini"](wealth) - theirs.gini)
    assert difference < MAX_GINI_DIFFERENCE, f"the Gini coefficients of the two models differ by {difference:.3f}"
    name, goal = FORMS[form]
    return Result(
        id="mesa",
        case=f"Boltzmann wealth in the fast mode, {agents:,} agents, {name}",
        ours=median(rates[ours.step]),
        theirs=median(rates[step_mesa]),
        unit="agent steps/s",
        peer=f"Mesa {version('mesa')}",
        ratios=[our / their for our, their in zip(rates[ours.step], rates[step_mesa], strict=True)],
        goal=goal,
    )


def _compare_runs(comparison: Comparison, quick: bool) -> Result:
    """Run both sides in turn, each from the start. Their populations differ, so the rate counts the living agents."""
    pairs, runs, steps = (2, 1, 2) if quick else (PAIRS, comparison.runs_per_pair, comparison.steps)
    order = [comparison.create_ours, comparison.create_theirs]
    rates: dict[object, list[float]] = {create: [] for create in order}
    outcomes: dict[object, list[float]] = {create: [] for create in order}
    for create in order:
        _measure_run(create(0), 2)  # a warm-up
    for pair in range(pairs):
        for create in order:
            simulations = [create(1 + pair * runs + run) for run in range(runs)]
            agent_steps, seconds = map(sum, zip(*(_measure_run(one, steps) for one in simulations), strict=True))
            rates[create].append(agent_steps / seconds)
            outcomes[create] += [simulation.outcome() for simulation in simulations]
        order.reverse()

    ours, theirs = (mean(outcomes[create]) for create in (comparison.create_ours, comparison.create_theirs))
    is_similar = abs(ours - theirs) <= comparison.tolerance * theirs
    assert quick or is_similar, f"{comparison.case}: the mean outcome is {ours}, but {theirs} in Mesa"
    our_rates, their_rates = rates[comparison.create_ours], rates[comparison.create_theirs]
    return Result(
        id="mesa",
        case=comparison.case,
        ours=median(our_rates),
        theirs=median(their_rates),
        unit="agent steps/s",
        peer=f"Mesa {version('mesa')}",
        ratios=[our / their for our, their in zip(our_rates, their_rates, strict=True)],
        goal=comparison.goal,
    )


def _measure_run(simulation: Simulation, steps: int) -> tuple[int, float]:
    """Return the number of agent steps and their CPU time. Counting the agents is not timed."""
    gc.collect()
    agent_steps, seconds = 0, 0.0
    for _ in range(steps):
        agent_steps += simulation.count_agents()
        started = time.process_time()
        simulation.step()
        seconds += time.process_time() - started
    return agent_steps, seconds


def _compare_creation(quick: bool) -> Result:
    """Create worlds with a value that the process has never seen, and with one that it has, in turn."""
    pairs, worlds = (2, 1) if quick else (PAIRS, 10)
    new_values = (0.2 + number / 1e6 for number in itertools.count(1))

    def create(value: float) -> None:
        World(ROOT / "examples/wolf_sheep/meadow.py", SHEEP_BIRTH=value, **FAST)

    order = [create_new := lambda: create(next(new_values)), create_repeated := lambda: create(0.25)]
    seconds: dict[object, list[float]] = {side: [] for side in order}
    for side in order:
        side()  # a warm-up: the first world of a script builds it
    for _ in range(pairs):
        for side in order:
            seconds[side].append(_measure_seconds(side, worlds) / worlds)
        order.reverse()
    return Result(
        id="mesa",
        case="Creating a fast world of wolf-sheep with a new parameter value",
        ours=median(seconds[create_new]),
        theirs=median(seconds[create_repeated]),
        unit="s",
        quantity=CPU_TIME,
        peer="a repeated value",
        ratios=[old / new for new, old in zip(seconds[create_new], seconds[create_repeated], strict=True)],
        goal=1 / 2,
    )


def _measure_seconds(step: Callable[[], None], steps: int) -> float:
    """Return the CPU time of a number of steps."""
    gc.collect()  # otherwise one model would pay for collecting the other's garbage
    started = time.process_time()
    for _ in range(steps):
        step()
    return time.process_time() - started
