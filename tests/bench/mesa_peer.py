"""The speed of the fast mode on three models, relative to Mesa's own examples of them, and the cost of a new world."""

from __future__ import annotations

import gc
import itertools
import runpy
import time
from collections.abc import Callable
from importlib.metadata import version
from pathlib import Path
from statistics import mean, median
from typing import Any, NamedTuple

from agentworld.world import World
from tests.bench.report import CPU_TIME, ROOT, Result

# The examples cannot be imported by name, because libp2p installs a package named "examples".
BOLTZMANN = runpy.run_path(str(ROOT / "examples/boltzmann/run.py"))
WOLF_SHEEP = runpy.run_path(str(ROOT / "examples/wolf_sheep/run.py"))
# The description and the goal of each form of Boltzmann wealth.
FORMS = {"ByAction": ("one action per agent", 1 / 4), "ByRule": ("one rule steps all agents", 1 / 2)}
SIZES = (1_000, 10_000)
AGENT_STEPS_PER_RUN = 50_000
# With 1,000 agents, the Gini coefficients of two runs of the same model differ by about 0.015.
MAX_GINI_DIFFERENCE = 0.08
PAIRS = 9
RUNS_PER_PAIR = 3
MAX_OUTCOME_DIFFERENCE = 0.25
"""The share by which the mean outcomes of the two sides may differ, over all runs."""
NODES, OUTBREAK = 200, 10
FAST = {"fast": True, "record": False}


class Simulation(NamedTuple):
    """One run of a model. ``outcome`` returns a figure that shows whether both sides simulate the same thing."""

    step: Callable[[], object]
    count_agents: Callable[[], int]
    outcome: Callable[[], float]


class Comparison(NamedTuple):
    """A model whose runs are short, so that each side repeats them with many seeds."""

    case: str
    create_ours: Callable[[int], Simulation]
    create_theirs: Callable[[int], Simulation]
    steps: int
    goal: float
    headline: bool = False


def compare_with_mesa(work_dir: Path, quick: bool) -> list[Result]:
    """Compare the agent steps per second of CPU time, in nine pairs after a warm-up, all in this process.

    Boltzmann wealth has 1,000 agents on 32 x 32 cells, or 10,000 on 100 x 100. Each side of a pair does 50,000 agent
    steps of one long run. The number of coins must not change, and the final Gini coefficients must differ by less than
    0.08.

    Wolf-sheep starts with 60 sheep and 40 wolves on 25 x 25 cells with grass. Each side does three new runs of 100
    steps, and each living animal counts as an agent. The mean populations must agree within 25%.

    The virus has 200 nodes with three links on average, ten of them infected. Each side does three new runs of 60
    steps. The mean final numbers of resistant nodes must agree within 25%.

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
    from mesa.examples.basic.boltzmann_wealth_model.model import BoltzmannWealth  # slow, and no other subject needs it

    pairs, steps = (2, 1) if quick else (PAIRS, AGENT_STEPS_PER_RUN // agents)
    side = round(agents**0.5)
    ours = BOLTZMANN[form](agents, side, seed=1, **FAST)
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
    difference = abs(BOLTZMANN["gini"](wealth) - theirs.compute_gini())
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


def _create_wolf_sheep(form: str, seed: int) -> Simulation:
    model = WOLF_SHEEP[form](sheep=60, wolves=40, side=25, seed=seed, **FAST)
    return _with_mean_population(model.step, lambda: sum(model.count().values()))


def _create_mesa_wolf_sheep(seed: int) -> Simulation:
    from mesa.examples.advanced.wolf_sheep.agents import Sheep, Wolf
    from mesa.examples.advanced.wolf_sheep.model import WolfSheep
    from mesa.experimental.devs import ABMSimulator

    simulator = ABMSimulator()  # it lets the grass grow again
    model = WolfSheep(
        width=25,
        height=25,
        initial_sheep=60,
        initial_wolves=40,
        sheep_reproduce=0.2,
        wolf_reproduce=0.1,
        sheep_gain_from_food=5,
        wolf_gain_from_food=13,
        grass_regrowth_time=20,
        seed=seed,
        simulator=simulator,
    )
    _stop_collecting(model)
    by_type = model.agents_by_type
    return _with_mean_population(lambda: simulator.run_for(1), lambda: len(by_type[Sheep]) + len(by_type[Wolf]))


def _with_mean_population(step: Callable[[], object], count_agents: Callable[[], int]) -> Simulation:
    counts: list[int] = []

    def count_and_note() -> int:
        counts.append(count_agents())
        return counts[-1]

    return Simulation(step, count_and_note, lambda: mean(counts))


def _create_virus(seed: int) -> Simulation:
    world = World(ROOT / "tests/bench/virus.py", seed=seed, strict=True, NODES=NODES, OUTBREAK=OUTBREAK, **FAST)
    world.step(ms=1_000)  # the first beat creates the network

    def count_resistant() -> int:
        return sum(node["health"] == "resistant" for node in world.rows("virus", "nodes").values())

    return Simulation(lambda: world.step(ms=1_000), lambda: NODES, count_resistant)


def _create_mesa_virus(seed: int) -> Simulation:
    from mesa.examples.basic.virus_on_network.model import VirusOnNetwork, number_resistant

    model = VirusOnNetwork(num_nodes=NODES, initial_outbreak_size=OUTBREAK, seed=seed)
    _stop_collecting(model)
    return Simulation(model.step, lambda: NODES, lambda: number_resistant(model))


def _stop_collecting(model: Any) -> None:
    model.datacollector.collect = lambda _: None


COMPARISONS = (
    Comparison(
        "Wolf-sheep in the fast mode, 100 animals at first, one rule steps all animals",
        lambda seed: _create_wolf_sheep("ByRule", seed),
        _create_mesa_wolf_sheep,
        steps=100,
        goal=1.3,
        headline=True,
    ),
    Comparison(
        "Wolf-sheep in the fast mode, 100 animals at first, one action per animal",
        lambda seed: _create_wolf_sheep("ByAction", seed),
        _create_mesa_wolf_sheep,
        steps=100,
        goal=0.3,
        headline=True,
    ),
    Comparison(
        f"Virus on a network in the fast mode, {NODES} nodes as rows, one rule steps all nodes",
        _create_virus,
        _create_mesa_virus,
        steps=60,
        goal=0.3,
    ),
)


def _compare_runs(comparison: Comparison, quick: bool) -> Result:
    """Run both sides in turn, each from the start. Their populations differ, so the rate counts the living agents."""
    pairs, runs, steps = (2, 1, 2) if quick else (PAIRS, RUNS_PER_PAIR, comparison.steps)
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
    is_similar = abs(ours - theirs) <= MAX_OUTCOME_DIFFERENCE * theirs
    assert quick or is_similar, f"{comparison.case}: the mean outcome is {ours:.1f}, but {theirs:.1f} in Mesa"
    our_rates, their_rates = rates[comparison.create_ours], rates[comparison.create_theirs]
    return Result(
        id="mesa",
        case=comparison.case,
        ours=median(our_rates),
        theirs=median(their_rates),
        unit="agent steps/s",
        headline=comparison.headline,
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
