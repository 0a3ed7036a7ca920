"""Parameter sweeps with ``batch_run``, in one process and on executors."""

import multiprocessing
import pickle
import subprocess
import sys
import threading
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from functools import partial
from pathlib import Path

import numpy as np
import pytest

from agentworld.experiments import batch_run
from agentworld.world import World
from agentworld_client.errors import ActionNotTaken

TOWN = Path(__file__).parents[3] / "examples" / "town" / "town.py"
WEALTH = TOWN.parents[1] / "boltzmann" / "wealth.py"
MODES = {"kernel": {}, "fast": {"fast": True}, "unrecorded": {"fast": True, "record": False}}
EXECUTORS = {
    "threads": partial(ThreadPoolExecutor, 4),
    "processes": partial(ProcessPoolExecutor, 2, multiprocessing.get_context("spawn")),
}


@pytest.fixture(scope="module", params=EXECUTORS)
def executor(request):
    with EXECUTORS[request.param]() as executor:
        yield executor


def walk(seed, steps, name="ada"):
    world = World(seed=seed)
    walker = world.agent(name)
    for number in range(steps):
        walker.act("agent.move", to=[number, 0])
    return {"height": world.height, "root": world.state_root}


def test_batch_run_returns_a_row_for_each_combination_and_seed():
    rows = batch_run(walk, {"steps": [1, 3], "name": "bob"}, iterations=2)
    assert [(row["steps"], row["seed"], row["name"], row["height"]) for row in rows] == [
        (1, 0, "bob", 2),
        (1, 1, "bob", 2),
        (3, 0, "bob", 4),
        (3, 1, "bob", 4),
    ]
    assert len({row["root"] for row in rows}) == 4


def trade(seed, native, price):
    world = World([TOWN], seed=seed, native=native, TAX=50)
    ada = world.agent("ada")
    for _ in range(10):
        ada.act("town.work")
        ada.act("town.sell", goods="bread", price=price)
        yield {"root": world.state_root}


def test_executor_gives_the_same_rows_and_errors_and_is_not_shut_down(executor):
    choices = {"native": [True, False], "price": [5, 6]}
    with pytest.raises(ActionNotTaken, match="price must be") as error:
        batch_run(trade, {"native": False, "price": [5, 0, -1]}, executor=executor)
    assert error.value.code == "denied"
    assert error.value.__notes__[0].endswith("{'seed': 0, 'native': False, 'price': 0}")
    assert batch_run(trade, choices, iterations=2, executor=executor) == batch_run(trade, choices, iterations=2)
    with pytest.raises(ValueError, match="number_processes"):
        batch_run(trade, choices, number_processes=2, executor=executor)


def gamble(seed, mode, baseline=None):
    world = (
        World([WEALTH], seed=seed, strict=True, **MODES[mode]) if baseline is None else baseline.fork("run", seed=seed)
    )
    agents = world.agents(f"a{number}" for number in range(10 + seed))
    for _ in range(3):
        world.step([agent.action("wealth.step") for agent in agents])
    return {"people": world.rows("wealth", "people")}


def test_fast_runs_in_workers_give_the_rows_of_the_kernel(executor):
    def people(model, mode, **options):
        return [row["people"] for row in batch_run(model, {"mode": mode}, iterations=3, **options)]

    real_fork, fast_fork = (partial(gamble, baseline=World([WEALTH], fast=fast)) for fast in (False, True))
    assert people(gamble, ["fast", "unrecorded"], executor=executor) == people(gamble, "kernel") * 2
    assert people(fast_fork, "fast", executor=executor) == people(real_fork, "kernel")


@pytest.mark.parametrize("place", ["notebook", "script"])
def test_error_explains_the_fix_when_worker_processes_cannot_import_the_model(tmp_path, place, text_snapshot):
    program = """
from agentworld.experiments import batch_run
def model(seed):
    return {}
batch_run(model, {}, number_processes=2)
"""
    (tmp_path / "script.py").write_text(program)
    command = {"notebook": ["-c", program], "script": [tmp_path / "script.py"]}[place]
    ended = subprocess.run([sys.executable, *command], capture_output=True, text=True, timeout=300, check=False)
    assert ended.returncode == 1
    message = ended.stderr.rpartition("BrokenProcessPool: ")[2]
    assert 'if __name__ == "__main__":' in message
    assert message.splitlines()[:4] == text_snapshot


def echo(seed, value):
    return {"seen": value}


@pytest.mark.parametrize(
    ("value", "remedy"),
    [
        *[(empty, r"write \[\[\]\]") for empty in ([], (), set(), range(0))],
        *[(iterator, r"list\(") for iterator in ((n for n in range(2)), iter([1]), map(str, [1]), {"a": 1}.keys())],
        ([1, threading.Lock()], "functools.partial"),
        ([10, 20, 10], "10 twice"),
    ],
)
def test_a_parameter_that_cannot_be_swept_or_given_to_each_run_is_an_error(value, remedy):
    with pytest.raises(ValueError, match=f"the parameter value .*{remedy}"):
        batch_run(echo, {"value": value})


def test_no_iterations_and_iterations_that_would_share_a_seed_are_errors():
    with pytest.raises(ValueError, match="iterations"):
        batch_run(echo, {"value": 1}, iterations=0)
    with pytest.raises(ValueError, match="all 2 iterations would use the same seed"):
        batch_run(echo, {"value": 1, "seed": 3}, iterations=2)


@pytest.mark.parametrize("has_executor", [False, True])
@pytest.mark.parametrize(("seeds", "iterations"), [({}, 2), ({"seed": [0, 1]}, 1)])
def test_all_settings_run_with_one_seed_before_any_runs_with_the_next(seeds, iterations, has_executor):
    started = []
    with ThreadPoolExecutor(1) as thread:
        rows = batch_run(
            lambda seed, tax: started.append((seed, tax)) or {},
            {"tax": [0, 40], **seeds},
            iterations=iterations,
            executor=thread if has_executor else None,
        )
    assert started == [(0, 0), (0, 40), (1, 0), (1, 40)]
    assert [(row["seed"], row["tax"]) for row in rows] == [(0, 0), (1, 0), (0, 40), (1, 40)]


def test_a_run_can_yield_several_rows_and_change_the_dict_that_it_has_yielded():
    def model(seed, most):
        state = {"n": 0, "prices": []}
        for n in range(most):
            state["n"] = n
            state["prices"].append(n)
            yield state

    assert batch_run(model, {"most": range(1, 3)}) == [
        {"seed": 0, "most": most, "n": n, "prices": [*range(n + 1)]} for most, n in ((1, 0), (2, 0), (2, 1))
    ]


def test_a_tuple_is_swept_and_a_set_is_swept_in_sorted_order():
    assert [row["seen"] for row in batch_run(echo, {"value": (2, 1)})] == [2, 1]
    assert [row["seen"] for row in batch_run(echo, {"value": set("qwertz")})] == sorted("qwertz")
    assert [row["seen"] for row in batch_run(echo, {"value": {None, "a", 1}})] == ["a", 1, None]


@pytest.mark.parametrize("has_executor", [False, True])
def test_no_run_sees_the_changes_of_another_run_to_a_parameter(has_executor):
    def spend(seed, purse, prices, basket):
        purse["gold"] -= 1
        prices *= 2
        basket.append("tea")
        return {"seen": (purse["gold"], prices.tolist(), len(basket))}

    parameters = {"purse": {"gold": 9}, "prices": np.array([1, 2]), "basket": [[]]}
    with ThreadPoolExecutor(1) as threads:
        rows = batch_run(spend, parameters, iterations=2, executor=threads if has_executor else None)
    assert [(row["seen"], row["purse"]) for row in rows] == [((8, [2, 4], 1), {"gold": 9})] * 2


def test_every_run_is_executed_by_an_executor_that_caches_equal_tasks(tmp_path):
    class Caching(ThreadPoolExecutor):
        """Like Dask, this executor identifies a task by its function and its arguments."""

        def submit(self, task):
            key = pickle.dumps(task)
            if key not in futures:
                futures[key] = super().submit(task)
            return futures[key]

    futures, file = {}, tmp_path / "rules.txt"
    with Caching(1) as executor:
        for text in ("wrong", "corrected"):
            file.write_text(text)
            assert batch_run(read_rules, {"file": file}, executor=executor)[0]["rules"] == text


def read_rules(seed, file):
    return {"rules": file.read_text()}
