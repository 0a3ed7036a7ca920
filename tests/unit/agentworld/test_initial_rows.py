"""A world can start with rows, which are part of its genesis."""

import copy
import json
import pickle
from collections import OrderedDict
from types import MappingProxyType

import networkx as nx
import numpy as np
import pandas as pd
import pytest
from typer.testing import CliRunner

from agentworld.world import World
from agentworld_cli.app import app
from agentworld_core.errors import InvalidField, NotFound
from agentworld_core.ledger import fork_state
from tests.unit.agentworld.scripts import create_script_fixture

VIRUS = """from agentworld import every_beat, on, rows

nodes = rows("nodes")

@every_beat()
def spread(state):
    for node in [node for node in nodes.values() if node["ill"]]:
        for other in node["links"]:
            nodes[str(other)]["ill"] = True

@on("virus.count")
def count(state, action):
    return len(nodes)
"""


virus = create_script_fixture("virus.py", VIRUS)


def ring(size):
    return {node: {"ill": node == 0, "links": ((node - 1) % size, (node + 1) % size)} for node in range(size)}


def ill_nodes(world):
    return sorted(int(key) for key, node in world.rows("virus", "nodes").items() if node["ill"])


def test_a_run_on_a_network_of_ten_thousand_nodes_verifies_from_its_archive(virus, tmp_path):
    world = World(virus, strict=True, fast=True, rows={"virus.nodes": ring(10_000)})
    world.step(ms=2_000)
    assert ill_nodes(world) == [0, 1, 2, 9_998, 9_999]
    assert world.agent("ada").act("virus.count").results == {"virus": 10_000}
    world.export(tmp_path / "run.tar")
    result = CliRunner().invoke(app, ["verify", "--replay", str(tmp_path / "run.tar")])
    assert result.exit_code == 0, result.output


@pytest.mark.parametrize("mode", [{}, {"fast": True}, {"native": True}], ids=str)
def test_forks_and_copies_continue_with_the_rows(virus, mode):
    data = ring(9)
    world = World(virus, strict=True, rows={"virus.nodes": data}, **mode)
    data[4]["ill"] = True
    world.step(ms=1_000)
    for other in (world.fork("other"), copy.copy(world), pickle.loads(pickle.dumps(world))):
        other.step(ms=1_000)
        assert ill_nodes(other) == [0, 1, 2, 7, 8]
        other.verify()
    assert ill_nodes(world) == [0, 1, 8]
    assert world.rows("virus", "nodes", height=0)["1"] == {"ill": False, "links": (0, 2)}


def test_rules_run_on_a_graph(virus):
    graph = nx.cycle_graph(9)
    nx.set_node_attributes(graph, {node: node == 0 for node in graph}, "ill")
    world = World(virus, strict=True, fast=True, rows={"virus.nodes": graph})
    world.step(ms=1_000)
    assert ill_nodes(world) == [0, 1, 8]


def test_the_state_root_depends_on_the_data_but_not_on_its_order(virus):
    tables = ring(3), dict(reversed(ring(3).items())), ring(4)
    first, reordered, other = (World(virus, rows={"virus.nodes": table}).state_root for table in tables)
    assert first == reordered != other


@pytest.mark.parametrize(
    "table",
    [
        {np.int64(7): OrderedDict(ill=np.True_, links=np.array([1, 2]))},
        {np.str_("7"): MappingProxyType({np.str_("ill"): True, "links": [np.uint8(1), 2]})},
        pd.DataFrame({"ill": [True], "links": [range(1, 3)]}, index=[7]),
        pd.Series({7: {"ill": True, "links": [1, 2]}}),
    ],
)
def test_the_data_of_other_libraries_is_converted(virus, table):
    world = World(virus, fast=True, rows={"virus.nodes": table})
    assert world.rows("virus", "nodes") == {"7": {"ill": True, "links": [1, 2]}}


@pytest.mark.parametrize(
    ("rows", "message"),
    [
        ([1], "must be a dict of tables"),
        ({"nodes": {}}, "not MODULE.TABLE.*virus.nodes"),
        ({"virus.nodes": [1]}, r"rows\['virus.nodes'\].*dict\(enumerate"),
        ({"virus.nodes": {b"x": 1}}, "the key b'x' of type bytes.*use strings"),
        ({"virus.nodes": {1: 1, "1": 2}}, r"\['1'\].*occurs twice"),
        ({"virus.nodes": pd.DataFrame({"ill": [0, 1]}, index=[5, 5])}, r"\[5\].*occurs twice"),
        ({"virus.nodes": {"x" * 200: 1}}, "use shorter keys"),
        ({"virus.nodes": {3: None}}, r"\[3\].*cannot be None"),
        ({"virus.nodes": {3: {"links": {1}}}}, r"\[3\].*links: a value of type set.*sorted"),
        ({"virus.nodes": {3: {"weights": {1: 2, "1": 3}}}}, r"\[3\].*weights: two keys become '1'"),
        ({"virus.nodes": {3: [float("nan")]}}, r"\[3\].*0: .*None for a missing number"),
        ({"virus.nodes": {3: json.loads("[" * 16 + "1" + "]" * 16)}}, r"\[3\].*nested 16 deep"),
        ({"virus.nodes": {3: list(range(2_000))}}, r"\[3\].*at most 4096.*split it"),
    ],
)
def test_bad_data_is_refused_with_its_place(virus, rows, message):
    with pytest.raises(InvalidField, match=message):
        World(virus, rows=rows)


@pytest.mark.parametrize(("name", "message"), [("virus.node", "its tables: nodes"), ("flu.nodes", "modules: virus")])
def test_a_mistyped_table_is_refused(virus, name, message):
    with pytest.raises(NotFound, match=message):
        World(virus, fast=True, rows={name: ring(3)})


def test_data_that_exceeds_a_genesis_is_refused(virus, monkeypatch):
    monkeypatch.setattr(fork_state, "MAX_PACKED_BYTES", 1_000)
    with pytest.raises(InvalidField, match=r"rows: .*a genesis can contain at most.*leave out"):
        World(virus, rows={"virus.nodes": ring(1_000)})


def test_a_fork_takes_no_rows(virus):
    with pytest.raises(InvalidField, match="only for a new world"):
        World(virus).fork("other", rows={"virus.nodes": ring(3)})
