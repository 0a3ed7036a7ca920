"""The models that the subject ``mesa`` runs from the start with many seeds, each for agent-world and for Mesa."""

from __future__ import annotations

import random
import runpy
from collections import defaultdict
from collections.abc import Callable
from statistics import mean
from typing import Any, NamedTuple

from agentworld.world import World
from tests.bench.report import ROOT

WOLF_SHEEP = runpy.run_path(str(ROOT / "examples/wolf_sheep/run.py"))
PEOPLE, LINKS = 1_000, 10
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
    runs_per_pair: int = 3
    tolerance: float = 0.25
    """The share by which the mean outcomes of the two sides may differ, over all runs."""


def _create_wolf_sheep(form: str, seed: int) -> Simulation:
    model = WOLF_SHEEP[form](sheep=60, wolves=40, side=25, seed=seed, **FAST)
    return _with_mean_population(model.step, lambda: sum(model.count().values()))


def _create_mesa_wolf_sheep(seed: int) -> Simulation:
    from mesa.examples.advanced.wolf_sheep.agents import Sheep, Wolf
    from mesa.examples.advanced.wolf_sheep.model import WolfSheep, WolfSheepScenario

    scenario = WolfSheepScenario(
        width=25,
        height=25,
        initial_sheep=60,
        initial_wolves=40,
        sheep_reproduce=0.2,
        wolf_reproduce=0.1,
        sheep_gain_from_food=5,
        wolf_gain_from_food=13,
        grass_regrowth_time=20,
        rng=seed,
    )
    model = WolfSheep(scenario)
    _stop_collecting(model)
    by_type = model.agents_by_type
    return _with_mean_population(lambda: model.run_for(1), lambda: len(by_type[Sheep]) + len(by_type[Wolf]))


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

    model = VirusOnNetwork(num_nodes=NODES, initial_outbreak_size=OUTBREAK, rng=seed)
    _stop_collecting(model)
    return Simulation(model.step, lambda: NODES, lambda: number_resistant(model))


def _create_network(seed: int) -> Any:
    import networkx as nx

    graph, rng = nx.watts_strogatz_graph(PEOPLE, LINKS, 0.1, seed=seed), random.Random(seed)
    nx.set_node_attributes(graph, {node: rng.random() for node in graph}, "opinion")
    return graph


def _create_opinions(script: str, seed: int) -> Simulation:
    graph = _create_network(seed)
    nodes = {node: {**graph.nodes[node], "links": [str(other) for other in graph[node]]} for node in graph}
    world = World(ROOT / f"tests/bench/{script}.py", seed=seed, strict=True, rows={f"{script}.nodes": nodes}, **FAST)

    def measure_shift() -> float:
        return _mean_shift(graph, {int(key): row["opinion"] for key, row in world.rows(script, "nodes").items()})

    return Simulation(lambda: world.step(ms=1_000), lambda: PEOPLE, measure_shift)


def _create_mesa_opinions(name: str, seed: int) -> Simulation:
    from tests.bench import mesa_opinions

    graph = _create_network(seed)
    model = getattr(mesa_opinions, name)(graph, seed)

    def measure_shift() -> float:
        return _mean_shift(graph, dict(zip(graph, model.agents.get("opinion"), strict=True)))

    return Simulation(model.step, lambda: PEOPLE, measure_shift)


def _mean_shift(graph: Any, opinions: dict[int, float]) -> float:
    return mean(abs(opinions[node] - first) for node, first in graph.nodes(data="opinion"))


def _create_sugarscape(seed: int) -> Simulation:
    """Start with the landscape and the traders that Mesa creates for this seed."""
    from mesa.examples.advanced.sugarscape_g1mt.model import SugarscapeG1mt

    model = SugarscapeG1mt(rng=seed)
    keys = {cell: str(cell.coordinate[0] * model.height + cell.coordinate[1]) for cell in model.grid.all_cells}
    cells = {
        key: {"sugar": cell.sugar, "spice": cell.spice, "max_sugar": cell.sugar, "max_spice": cell.spice}
        for cell, key in keys.items()
    }
    traders = {
        trader.unique_id: {
            "cell": keys[trader.cell],
            "vision": trader.vision,
            "sugar": trader.sugar,
            "spice": trader.spice,
            "sugar_need": trader.metabolism_sugar,
            "spice_need": trader.metabolism_spice,
        }
        for trader in model.agents
    }
    rows = {"sugarscape.cells": cells, "sugarscape.traders": traders}
    world = World(ROOT / "tests/bench/sugarscape.py", seed=seed, strict=True, rows=rows, **FAST)
    return _with_total_trades(
        lambda: world.step(ms=1_000),
        lambda: [trader.get("trades", []) for trader in world.rows("sugarscape", "traders").values()],
    )


def _create_mesa_sugarscape(seed: int) -> Simulation:
    from mesa.examples.advanced.sugarscape_g1mt.model import SugarscapeG1mt

    model = SugarscapeG1mt(rng=seed)
    _stop_collecting(model)
    model.datacollector._agent_records = defaultdict(list)  # the model's step reads the records of that step
    return _with_total_trades(model.step, lambda: model.agents.get("prices"))


def _with_total_trades(step: Callable[[], object], list_trades: Callable[[], list[list[Any]]]) -> Simulation:
    """``list_trades`` returns the trades of each living trader in the last step."""
    volumes: list[int] = []

    def count_and_note() -> int:
        trades = list_trades()
        volumes.append(sum(map(len, trades)))
        return len(trades)

    return Simulation(step, count_and_note, lambda: sum(volumes))


def _stop_collecting(model: Any) -> None:
    model.datacollector.collect = lambda _: None


COMPARISONS = (
    Comparison(
        "Wolf-sheep in the fast mode, 100 animals at first, one rule steps all animals",
        lambda seed: _create_wolf_sheep("ByRule", seed),
        _create_mesa_wolf_sheep,
        steps=100,
        goal=1.3,
    ),
    Comparison(
        "Wolf-sheep in the fast mode, 100 animals at first, one action per animal",
        lambda seed: _create_wolf_sheep("ByAction", seed),
        _create_mesa_wolf_sheep,
        steps=100,
        goal=0.3,
    ),
    Comparison(
        f"Virus on a network in the fast mode, {NODES} nodes as rows, one rule steps all nodes",
        _create_virus,
        _create_mesa_virus,
        steps=60,
        goal=0.3,
    ),
    Comparison(
        f"Hegselmann-Krause on a network in the fast mode, {PEOPLE:,} nodes as rows, one rule steps all nodes",
        lambda seed: _create_opinions("hegselmann", seed),
        lambda seed: _create_mesa_opinions("HegselmannKrause", seed),
        steps=30,
        goal=0.35,
        tolerance=1e-9,
    ),
    Comparison(
        f"Deffuant on a network in the fast mode, {PEOPLE:,} nodes as rows, one rule steps all nodes",
        lambda seed: _create_opinions("deffuant", seed),
        lambda seed: _create_mesa_opinions("Deffuant", seed),
        steps=30,
        goal=0.5,
        tolerance=0.05,
    ),
    Comparison(
        "Sugarscape with traders in the fast mode, 200 traders at first, one rule steps all traders",
        _create_sugarscape,
        _create_mesa_sugarscape,
        steps=40,
        goal=0.8,
        tolerance=0.1,
        runs_per_pair=1,
    ),
)
