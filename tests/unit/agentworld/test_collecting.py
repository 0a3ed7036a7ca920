"""Per-step tables of the agents and of the model."""

import pytest

from agentworld.experiments import DataCollector
from agentworld.world import BEGINNING_MS, World
from tests.unit.agentworld.test_experiments import MODES, TOWN

pytestmark = pytest.mark.quick


def people(world):
    return world.rows("town", "people")


def collect_work(**options):
    world = World([TOWN], strict=True, **options)
    workers = world.agents(["ada", "bob"])
    data = DataCollector(world, model=lambda world: {"population": len(people(world))}, agents=people)
    data.collect()
    for _ in range(3):
        world.step([worker.action("town.work") for worker in workers], ms=1_000)
        data.collect()
    return world, data


@pytest.mark.slow
@pytest.mark.parametrize("mode", MODES)
def test_collected_rows_equal_the_history_of_a_recorded_run(mode):
    _, data = collect_work(**MODES[mode])
    history = collect_work()[0].history("town", "people")
    assert len(history) == 6
    assert data.agent_table() == [{"step": row["height"] - 1, "agent": row.pop("key"), **row} for row in history]
    assert data.model_table() == [
        {"step": step, "height": step + 1, "time_ms": BEGINNING_MS + step * 1_000, "population": population}
        for step, population in enumerate([0, 2, 2, 2])
    ]


def collect_once(**functions):
    data = DataCollector(World(), **functions)
    data.collect()
    return data


START = {"step": 0, "height": 0, "time_ms": BEGINNING_MS}


def test_a_list_is_indexed_by_agent_and_a_plain_value_gets_a_column():
    data = collect_once(model=lambda _: 0.5, agents=lambda _: [7, 0])
    assert data.model_table() == [{**START, "value": 0.5}]
    assert data.agent_table() == [{**START, "agent": 0, "value": 7}, {**START, "agent": 1, "value": 0}]


def test_none_adds_no_row_and_a_table_without_any_value_is_an_error():
    values = [None]
    data = DataCollector(World(), model=lambda _: values[-1], agents=lambda _: values[-1])
    for remedy in (r"call its collect\(\) after each step", r"None at every collect\(\); check that it has a return"):
        for table in (data.model_table, data.agent_table):
            with pytest.raises(ValueError, match=remedy):
                table()
        data.collect()
    values.append({})
    data.collect()
    assert (data.model_table(), data.agent_table()) == ([START], [])


def test_a_field_does_not_hide_a_built_in_column():
    data = collect_once(agents=lambda _: {"ada": {"height": 180}})
    assert data.agent_table() == [{**START, "agent": "ada", "height": 180, "world_height": 0}]


def test_later_changes_do_not_reach_the_collected_rows():
    policy = {"weights": [1]}
    data = collect_once(model=lambda _: policy, agents=lambda _: {"ada": policy})
    policy["weights"].append(2)
    data.collect()
    for table in (data.model_table(), data.agent_table()):
        assert [row["weights"] for row in table] == [[1], [1, 2]]


@pytest.mark.parametrize("result", [3, "ada", {"ada"}])
def test_an_unusable_result_is_an_error_and_adds_no_row(result):
    data = DataCollector(World(), model=lambda _: {"gini": 0}, agents=lambda _: result)
    with pytest.raises(TypeError, match="agents= must return a dict or a list"):
        data.collect()
    assert "0 model rows" in repr(data)


def test_a_missing_or_wrong_function_is_named():
    with pytest.raises(TypeError, match="pass model=, agents= or both"):
        DataCollector(World())
    with pytest.raises(TypeError, match="model= takes one function of the world"):
        DataCollector(World(), model={"gini": len})
    with pytest.raises(ValueError, match="create it with agents="):
        collect_once(model=lambda _: 1).agent_table()
    with pytest.raises(ValueError, match="create it with model="):
        collect_once(agents=lambda _: []).model_table()
