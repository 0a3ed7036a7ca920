"""The data of other libraries reaches the rules without loss, or is refused with a remedy that fits."""

import datetime
import enum
import io
import random
from collections import Counter, defaultdict, namedtuple
from decimal import Decimal
from pathlib import Path

import networkx as nx
import numpy as np
import pandas as pd
import pytest

from agentworld.initial_rows import encode_tables
from agentworld.modules import ScriptSource
from agentworld.parameters import literal_values, set_parameters
from agentworld.world import World
from agentworld_core.codec import decode_value
from agentworld_core.errors import InvalidField, MalformedEncoding

pytestmark = pytest.mark.quick


LARGE = 2**53 + 1
Name = enum.Enum("Name", {"ADA": "ada"}, type=str)


def stored(table):
    return {key: decode_value(data) for key, data in encode_tables({"m.t": table})["m", "t"].items()}


def as_parameter(value, declaration=" = None"):
    code = set_parameters(ScriptSource(Path("m.py"), f"X{declaration}".encode(), {}), {"X": value})
    return literal_values(code.path, code.source)["X"]


@pytest.fixture(scope="module")
def agents():
    return [World(fast=fast).agent("ada") for fast in (False, True)]


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        (np.datetime64("2021-02-03"), "2021-02-03"),
        (np.datetime64("2021-02"), "2021-02"),
        (np.array([["2021-02-03", "NaT"]], "datetime64[ns]"), [["2021-02-03T00:00:00", None]]),
        (np.datetime64(1, "ns"), "1970-01-01T00:00:00.000000001"),
        (pd.Timestamp("2021-02-03 04:05+01:00"), "2021-02-03T04:05:00+01:00"),
        (np.timedelta64(90_000_000_001, "ns"), "P0DT0H1M30.000000001S"),
        (pd.Timedelta(-1), "-P0DT0H0M0.000000001S"),
        (datetime.timedelta(hours=25), "P1DT1H0M0S"),
        ([pd.NA, pd.NaT, np.ma.masked, np.timedelta64("NaT", "ns")], [None] * 4),
        (np.ma.array([LARGE, 2], mask=[False, True]), [LARGE, None]),
        (np.array([Decimal("19.99"), Decimal(LARGE), np.longdouble(0.5)]), [19.99, LARGE, 0.5]),
    ],
)
def test_rows_parameters_and_payloads_convert_a_value_alike(agents, value, expected):
    payloads = [decode_value(agent.action("m.act", value=value).payload_cbor)["value"] for agent in agents]
    assert repr([stored({0: value})["0"], as_parameter(value), *payloads]) == repr([expected] * 4)


@pytest.mark.parametrize(
    "value", [Decimal(1) / 3, np.timedelta64(1, "M"), {datetime.date(2021, 2, 3): 1, "2021-02-03": 2}]
)
def test_a_value_that_would_change_is_refused_everywhere(agents, value):
    for convert in (lambda: stored({0: value}), lambda: as_parameter(value)):
        with pytest.raises(InvalidField, match=r"round it|fixed length|two keys"):
            convert()
    for agent in agents:
        with pytest.raises(MalformedEncoding):
            agent.action("m.act", value=value)


@pytest.mark.parametrize(
    ("value", "plain", "remedy"),
    [
        (Counter("aab"), {"a": 2, "b": 1}, "convert it with dict()"),
        (defaultdict(list, a=[1]), {"a": [1]}, "convert it with dict()"),
        (namedtuple("Cell", "x y")(3, 4), [3, 4], "convert it with _asdict() or tuple()"),
    ],
)
def test_a_container_that_a_rule_would_not_get_back_is_refused_in_a_row(value, plain, remedy):
    for row, path in ((value, "row"), ({"seen": [value]}, "row.seen.0")):
        with pytest.raises(InvalidField, match=f"{path}: a value of type {type(value).__name__} would") as caught:
            stored({"ada": row})
        assert caught.value.remedy == remedy
    assert decode_value(encode_tables({"m.t": {"ada": value}}, 7)["m", "t"]["ada"]) == plain


def test_a_table_can_be_a_counter_and_have_named_tuples_as_keys():
    assert stored(Counter([namedtuple("Cell", "x y")(3, 4)])) == {"3,4": 1}


@pytest.mark.skipif(np.finfo(np.longdouble).nmant <= 52, reason="needs a machine whose longdouble exceeds 64 bits")
def test_a_frame_does_not_round_long_floats():
    with pytest.raises(InvalidField, match=r"longdouble.*round it"):
        stored(pd.DataFrame({"x": np.ones(1, np.longdouble) / 3}))


@pytest.mark.parametrize(
    ("table", "expected"),
    [
        (
            pd.read_csv(io.StringIO("id,n,day\n1,30,2021-02-03\n2,,\n"), index_col="id", parse_dates=["day"]),
            {"1": {"n": 30.0, "day": "2021-02-03T00:00:00"}, "2": {"n": None, "day": None}},
        ),
        (
            pd.DataFrame({0: pd.array([LARGE, None]), 1: pd.Categorical.from_codes([0, -1], [LARGE]), 2: [0.5, 1]}),
            {"0": {"0": LARGE, "1": LARGE, "2": 0.5}, "1": {"0": None, "1": None, "2": 1.0}},
        ),
        (pd.DataFrame({("a", ""): [1], ("b", "c"): [2]}, index=[["x"], [7.0]]), {"x,7": {"a": 1, "b,c": 2}}),
        (pd.DataFrame(index=[3]), {"3": {}}),
        (pd.cut(pd.Series([5]), [0, 10]), {"0": "(0, 10]"}),
        (np.array([(1, np.nan)], [("a", int), ("b", float)]), {"0": {"a": 1, "b": None}}),
        (
            np.ma.array([(1, 0)], dtype=[("a", int), ("b", "M8[ns]")], mask=[(True, False)]),
            {"0": {"a": None, "b": "1970-01-01T00:00:00"}},
        ),
        ({Name.ADA: np.array([(1, 2)], "i4,i4")}, {"ada": [[1, 2]]}),
        (nx.grid_2d_graph(1, 2), {"0,0": {"links": ["0,1"]}, "0,1": {"links": ["0,0"]}}),
        (
            nx.MultiDiGraph([(0, 1, {"w": 2}), (0, 1, {})]),
            {"0": {"links": ["1", "1"], "edges": [{"w": 2}, {}]}, "1": {"links": [], "edges": []}},
        ),
        (nx.DiGraph([(0, 1, {"w": 2})]).adj, {"0": {"1": {"w": 2}}, "1": {}}),
        (nx.MultiGraph([(0, 1), (0, 1)]).edges, {"0,1,0": {}, "0,1,1": {}}),
        (nx.path_graph(1).nodes(data=True), {"0": {}}),
    ],
)
def test_frames_arrays_and_graphs_are_tables(table, expected):
    assert repr(stored(table)) == repr(expected)


def linked_graph():
    (graph := nx.Graph()).add_node(0, links=3)
    return graph


@pytest.mark.parametrize(
    ("table", "message"),
    [
        (pd.DataFrame({"a": [1, 2]}, index=[5, 5]), "occurs twice.*reset_index"),
        (pd.DataFrame([[1, 2]], columns=["a", "a"]), "two columns named 'a'"),
        (pd.DataFrame([[1, 2]], columns=[1, "1"]), "two columns named '1'"),
        (pd.DataFrame({"a": [np.inf]}), r"row\.a: .*a large number"),
        (pd.Series([1, None]), r"\[1\].*dropna"),
        (pd.Series([1], index=[np.nan]), "missing key"),
        (pd.Series([1], index=[float(LARGE)]), "may have been rounded"),
        ({0: 2**64}, "64 bits.*as text"),
        ({"\udc80": 1}, "valid Unicode"),
        ({0: "\udc80"}, "valid Unicode"),
        (nx.Graph([(1, "1")]), "rename 1 or '1'"),
        (linked_graph(), r"attribute 'links'.*graph\.nodes"),
        (nx.path_graph(2).edges(data=True), "without parentheses"),
        ("people.csv", "read the file first"),
    ],
)
def test_each_refusal_has_its_own_remedy(table, message):
    with pytest.raises(InvalidField, match=message):
        stored(table)


def test_a_parameter_changes_between_int_and_float_only_without_loss():
    values = as_parameter(np.float64(3), " = 10"), as_parameter([3.0], ": list[int] = []"), as_parameter(3.0)
    assert repr(values) == "(3, [3], 3.0)"
    for value, declaration in ((3.5, " = 1"), (1.0, " = True"), (float(LARGE), " = 1"), (LARGE, " = 0.5")):
        with pytest.raises(InvalidField):
            as_parameter(value, declaration)


def test_a_duration_is_not_taken_for_milliseconds_nor_a_member_for_its_name():
    assert World().agent(Name.ADA).id == "ada"
    for unit in ("ns", "s", "M"):
        with pytest.raises(InvalidField, match="milliseconds"):
            World().step(ms=np.timedelta64(5, unit))


@pytest.mark.parametrize(
    ("seed", "remedy"),
    [
        (np.random.default_rng(1), "generator.integers"),
        (np.random.RandomState(1), "generator.randint"),
        (np.random.PCG64(1), "generator.random_raw"),
        (random.Random(1), "generator.getrandbits"),
        (np.arange(2_000), "tolist"),
        (np.array([0.1]), "tolist"),
        ({"a", "b"}, "sorted"),
        ((1, np.random.default_rng(1)), "seed=7"),
        (object(), "seed=7"),
    ],
)
def test_a_seed_is_refused_unless_its_text_identifies_it(seed, remedy):
    for create in (lambda: World(seed=seed), lambda: World().fork("other", seed=seed)):
        with pytest.raises(InvalidField, match=remedy):
            create()


def test_other_seeds_still_count_as_their_text():
    seeds = [np.int64(7), 0.5, b"x", (1, "a"), np.arange(3), *np.random.SeedSequence(1).spawn(2)]
    roots = [World(seed=seed).state_root for seed in seeds]
    assert roots == [World(seed=str(seed)).state_root for seed in seeds]
    assert len(set(roots)) == len(seeds)
