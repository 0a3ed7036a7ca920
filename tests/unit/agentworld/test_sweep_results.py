"""Sweeps that keep their finished runs: in a directory, and when other runs fail."""

import contextlib
import enum
import importlib
import os
import pickle
import random
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from decimal import Decimal
from functools import partial
from pathlib import Path

import networkx as nx
import numpy as np
import pandas as pd
import pytest

from agentworld import experiments
from agentworld.experiments import batch_run
from agentworld.world import World
from agentworld_util.os_errors import SystemRefused

RULES = """
from agentworld import every_beat, start
from fees import FEE
start({"fee": FEE})
@every_beat()
def rest(lake):
    pass
"""


@pytest.fixture(autouse=True)
def directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    Path("lake.py").write_text(RULES)
    Path("fees.py").write_text("FEE = 1\n")
    yield
    for name in ("study", "helpers"):
        sys.modules.pop(name, None)


def stamp(seed, **parameters):
    """Return a row that differs in each execution."""
    return {"stamp": os.urandom(8)}


def sweep(model=stamp, parameters=None, **options):
    return batch_run(model, parameters or {}, results="kept/runs", **options)


def stamps(*arguments, **options):
    return [row["stamp"] for row in sweep(*arguments, **options)]


def test_only_new_runs_are_executed_and_deleting_a_file_repeats_its_run():
    first = stamps(stamp, {"a": [1], "b": 2}, iterations=2)
    extended = stamps(stamp, {"b": 2, "a": [1, 2]}, iterations=3)
    assert extended[:2] == first
    assert len(set(extended)) == 6
    next(Path("kept/runs").iterdir()).unlink()
    assert len(set(stamps(stamp, {"b": 2, "a": [1, 2]}, iterations=3)) - set(extended)) == 1


def test_jobs_that_share_a_directory_split_a_sweep():
    even, odd = (stamps(stamp, {"seed": range(job, 4, 2)}) for job in (0, 1))
    assert stamps(iterations=4) == [even[0], odd[0], even[1], odd[1]]


def test_equal_runs_stay_separate_replicates():
    first = stamps(stamp, {"a": [[1], [1]]})
    assert first[0] != first[1]
    assert stamps(stamp, {"a": [[1], [1]]}) == first


class Policy:
    def __init__(self, rate):
        self.rate = rate


class Mood(enum.Enum):
    CALM = 1
    ANGRY = 2


def create_closure(rate):
    return lambda: rate


def create_values():
    long = np.zeros(5_000)
    changed = long.copy()
    changed[2_500] = 1e-300
    loop = []
    loop.append(loop)
    return [
        *(1, 1.0, True, "1", b"1", np.int64(1), np.float64(1), Decimal(1), 0.0, -0.0, None, 10**5_000),
        *([1], (1,), {1}, frozenset([1]), {1: 1}, [[1], 2], [[1, 2]], ["a", "b"], ["ab"], loop),
        *(long, changed, long.reshape(50, 100), long.astype(np.int64)),
        *(Policy(1), Policy(2), Mood.CALM, Mood.ANGRY, Policy, Path("a"), min, max, np.sin, np.cos),
        *(lambda: 1, lambda: 2, partial(min, 1), partial(min, 2)),
        *(random.Random(1), random.Random(2), np.random.default_rng(1), np.random.default_rng(2)),
        *(np.datetime64(1, "D"), np.datetime64(1, "s")),
        *(create_closure(1), create_closure(2)),
    ]


def test_different_values_never_share_a_result_and_equal_values_do():
    """Two values with the same key would count as replicates, and exchange their results in the reverse order."""
    first = stamps(stamp, {"value": create_values()})
    assert len(set(first)) == len(first)
    assert stamps(stamp, {"value": create_values()[::-1]}) == first[::-1]


def test_arguments_of_partial_are_part_of_the_key():
    assert stamps(partial(stamp, a=1)) == stamps(partial(stamp, a=1)) != stamps(partial(stamp, a=1.0))


def test_reading_a_graph_does_not_change_the_key_but_a_new_edge_does():
    graph = nx.path_graph(5)

    def model(seed):
        return {"edges": len(graph.edges), "degree": graph.degree[0], **stamp(seed)}

    first = stamps(model)
    assert stamps(model) == first
    graph.add_edge(0, 4)
    assert stamps(model) != first


@pytest.mark.parametrize(
    ("result", "rows"),
    [
        (pd.DataFrame({"a": [1, 2]}), [{"a": 1}, {"a": 2}]),
        (pd.DataFrame({"a": [1]}, index=pd.Index(["x"], name="kind")), [{"kind": "x", "a": 1}]),
        (pd.Series({"a": 1, "b": 2}), [{"a": 1, "b": 2}]),
    ],
)
def test_a_model_can_return_the_tables_of_pandas(result, rows):
    assert batch_run(lambda seed: result, {}) == [{"seed": 0, **row} for row in rows]


@pytest.mark.parametrize("result", [None, 0.5, "text", "", [1, 2], [{}, None]])
def test_a_model_that_returns_no_rows_is_told_what_to_return(result):
    with pytest.raises(TypeError, match=r"the model returned .*; return a dict"):
        batch_run(lambda seed: result, {})


@pytest.mark.parametrize("create_empty", [list, dict, pd.DataFrame, lambda: iter(()), lambda: pd.DataFrame({"n": []})])
def test_a_run_without_rows_has_a_row_of_its_seed_and_parameters(create_empty):
    def model(seed, tax):
        return create_empty() if tax else [{"n": 1}]

    expected = [{"seed": 0, "tax": 0, "n": 1}, {"seed": 0, "tax": 40}]
    assert sweep(model, {"tax": [0, 40]}) == sweep(model, {"tax": [0, 40]}) == expected
    with pytest.raises(ZeroDivisionError) as error:
        batch_run(lambda seed: 1 / seed and create_empty(), {}, iterations=2)
    assert error.value.finished_rows == [{"seed": 1}]


def test_a_table_whose_columns_share_a_name_is_refused():
    with pytest.raises(TypeError, match="several columns 'n'"):
        batch_run(lambda seed: pd.DataFrame([[1, 2]], columns=["n", "n"]), {})


def test_a_value_that_cannot_be_identified_is_refused_with_its_place():
    lock = threading.Lock()
    with pytest.raises(ValueError, match=r"the model, which uses lock cannot be identified .*inside the model"):
        sweep(lambda seed: {"locked": lock.locked()})
    with pytest.raises(ValueError, match="the parameter token cannot be identified"):
        sweep(stamp, {"token": object()})


@pytest.mark.quick
def test_reused_rows_have_the_types_of_fresh_rows():
    def model(seed):
        values = (1, 1.0, True, (1,), {1}, b"", np.float32(1), np.arange(2), Mood.CALM, float("nan"), {1: None})
        return {"values": values, **stamp(seed)}

    fresh, reused = sweep(model), sweep(model)
    assert repr(fresh) == repr(reused)
    assert repr(reused[0]["values"]) == repr(model(0)["values"])


@pytest.mark.parametrize("damage", ["empty", "cut", "flipped", "other run"])
def test_a_damaged_or_foreign_file_is_neither_read_nor_overwritten(damage):
    first = stamps(iterations=2)
    file, other = Path("kept/runs").iterdir()
    data = file.read_bytes()
    flipped = data.replace(first[0], bytes(8)).replace(first[1], bytes(8))
    damaged = {"empty": b"", "cut": data[:-1], "flipped": flipped, "other run": other.read_bytes()}[damage]
    file.write_bytes(damaged)
    with pytest.warns(UserWarning, match=f"{file.name} is damaged"):
        second = stamps(iterations=2)
    assert len({*first, *second} - {bytes(8)}) == 3
    assert stamps(iterations=2) == second
    assert [former.read_bytes() for former in Path("kept/runs").glob("*.former-*")] == [damaged]


def test_an_unusable_directory_is_reported_before_any_run():
    with pytest.raises(SystemRefused, match="cannot create the directory for results"):
        batch_run(lambda seed: 1 / 0, {}, results="lake.py")


def test_rows_that_cannot_be_kept_fail_only_their_run():
    with pytest.raises(TypeError, match="cannot be kept") as error:
        sweep(lambda seed: {"value": seed or threading.Lock()}, iterations=2)
    assert error.value.finished_rows == [{"seed": 1, "value": 1}]


def test_another_version_of_agent_world_repeats_the_runs(monkeypatch):
    first = stamps()
    monkeypatch.setattr("importlib.metadata.version", lambda _: "99.0")
    assert stamps() != first


NOTEBOOK = """
import os
RATE = 1
class Agent:
    def act(self):
        return 10
def helper():
    return Agent().act() * RATE
def model(seed):
    return {"value": helper() + 100, "stamp": os.urandom(8)}
"""


@pytest.mark.parametrize(("old", "new"), [("RATE = 1", "RATE = 2"), ("return 10", "return 20"), ("100", "200")])
def test_code_and_variables_of_a_notebook_are_covered(old, new):
    def run_cell(source, name):
        namespace = {"__name__": "notebook"}
        exec(compile(source, name, "exec"), namespace)
        return sweep(namespace["model"])

    first = run_cell(NOTEBOOK, "cell-1")
    assert run_cell("\nunrelated = 1" + NOTEBOOK, "cell-2") == first
    assert run_cell(NOTEBOOK.replace(old, new), "cell-3")[0]["value"] != first[0]["value"]


@pytest.mark.parametrize(
    "source",
    [
        "import helpers\ndef model(seed):\n    return {'value': helpers.rate()}",
        "from helpers import rate\ndef model(seed):\n    return {'value': rate()}",
        "def model(seed):\n    from helpers import rate\n    return {'value': rate()}",
    ],
)
def test_own_modules_that_the_model_uses_are_covered(source):
    Path("study.py").write_text(source)
    for rate in (1, 2):
        Path("helpers.py").write_text(f"def rate():\n    return {rate}\n")
        importlib.invalidate_caches()
        assert sweep(importlib.import_module("study").model)[0]["value"] == rate
        del sys.modules["study"], sys.modules["helpers"]


SCRIPT = """
import dataclasses, functools, os, pandas
from random import choice
from agentworld.experiments import batch_run
from agentworld.world import World

@dataclasses.dataclass
class Settings:
    names: set = dataclasses.field(default_factory=lambda: set("abcdefgh"))

def model(worlds, seed, settings, table):
    return {"stamp": os.urandom(8).hex(), "known": choice("a") in {"a", "b", "c", "d"}}

if __name__ == "__main__":
    worlds = [World("lake.py", fast=fast) for fast in (False, True)]
    for world in worlds:
        world.agent("ada")
        world.step(ms=1_000)
    parameters = {"settings": Settings(), "table": pandas.DataFrame({"a": [1.5], "b": ["x"]})}
    print(batch_run(functools.partial(model, worlds), parameters, iterations=1, results="kept")[0]["stamp"])
"""


def test_another_process_reuses_results_until_the_file_changes_outside_its_main_block():
    def run(source, hash_seed):
        Path("script.py").write_text(source)
        environment = {**os.environ, "PYTHONHASHSEED": hash_seed}
        return subprocess.check_output([sys.executable, "script.py"], env=environment, timeout=300)

    first = run(SCRIPT, "1")
    assert run(SCRIPT.replace("iterations=1", "iterations=2"), "2") == first
    assert run("os = None" + SCRIPT, "1") != first


def fee(seed, baseline=None):
    world = World("lake.py", fast=True) if baseline is None else baseline.fork("run")
    return {**world.module_state("lake"), **stamp(seed)}


def fee_in_thread(seed):
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(fee, seed).result()


def create_caching_model():
    cache = []

    def model(seed):
        cache[:] = cache or [World("lake.py", fast=True)]
        return fee(seed, cache[0])

    return model


@pytest.mark.parametrize(
    "create_model",
    [lambda: fee, lambda: fee_in_thread, create_caching_model, lambda: partial(fee, baseline=World("lake.py"))],
    ids=["loaded", "thread", "cached", "baseline"],
)
def test_rule_files_and_their_imports_are_covered(create_model):
    first = sweep(create_model(), iterations=2)
    assert sweep(create_model(), iterations=2) == first
    Path("fees.py").write_text("FEE = 2\n")
    assert [row["fee"] for row in sweep(create_model(), iterations=2)] == [2, 2]
    Path("lake.py").write_text(RULES.replace(": FEE", ": -FEE"))
    assert [row["fee"] for row in sweep(create_model(), iterations=2)] == [-2, -2]


@pytest.mark.parametrize("fast", [False, True])
def test_a_world_as_a_parameter_is_identified_by_its_state_and_not_by_its_files(fast):
    world = World("lake.py", fast=fast)
    world.agent("ada")
    first = stamps(fee, {"baseline": world})
    Path("lake.py").unlink()
    world.events()
    assert stamps(fee, {"baseline": world}) == first
    world.agent("bob")
    assert stamps(fee, {"baseline": world}) != first


def test_a_result_whose_rule_file_is_gone_is_not_reused():
    def model(seed):
        Path("lake.py").write_text(RULES)
        row = fee(seed)
        Path("lake.py").unlink()
        return row

    with pytest.warns(UserWarning, match="cannot be reused"):
        assert sweep(model) != sweep(model)


def test_rule_files_are_covered_if_the_model_changes_its_directory():
    def model(seed):
        with contextlib.chdir("copy"):
            return fee(seed)

    Path("copy").mkdir()
    Path("copy/lake.py").write_text(RULES)
    for value in (1, 2):
        Path("copy/fees.py").write_text(f"FEE = {value}\n")
        assert sweep(model) == sweep(model)
        assert sweep(model)[0]["fee"] == value


def fail_on_odd(seed):
    if seed % 2 and not Path("repaired").exists():
        raise KeyError(seed)
    return stamp(seed)


@pytest.mark.parametrize("has_executor", [False, True])
def test_the_error_of_a_failed_run_has_the_rows_of_the_others(has_executor, caplog):
    with ThreadPoolExecutor(2) as threads, pytest.raises(KeyError) as error:
        batch_run(fail_on_odd, {}, iterations=5, executor=threads if has_executor else None)
    assert [row["seed"] for row in error.value.finished_rows] == [0, 2, 4]
    assert error.value.__notes__ == [
        "in the run with {'seed': 1}",
        "also failed: {'seed': 3} with KeyError(3)",
        "3 of 5 runs succeeded; this error's attribute finished_rows has their rows",
    ]
    assert caplog.text.count("the other runs continue") == 1


@pytest.mark.quick
def test_only_failed_runs_are_repeated():
    with pytest.raises(KeyError) as error:
        sweep(fail_on_odd, iterations=4)
    Path("repaired").touch()
    assert sweep(fail_on_odd, iterations=4)[::2] == error.value.finished_rows


def test_an_interrupt_ends_the_sweep_and_keeps_the_finished_runs():
    def model(seed):
        if seed == 1:
            raise KeyboardInterrupt
        return stamp(seed)

    with pytest.raises(KeyboardInterrupt) as error:
        sweep(model, iterations=3)
    assert error.value.finished_rows == sweep(model)


def test_an_error_that_cannot_be_unpickled_does_not_break_the_other_processes():
    Path("study.py").write_text("""
class Odd(Exception):
    def __init__(self, a, b):
        super().__init__(a + b)
def model(seed):
    if seed == 0:
        raise Odd(1, 2)
    return {}
""")
    with pytest.raises(RuntimeError, match="Odd: 3") as error:
        sweep(importlib.import_module("study").model, iterations=4, number_processes=2)
    assert len(error.value.finished_rows) == 3


def test_progress_counts_a_run_that_finishes_before_an_earlier_one(monkeypatch):
    counted = threading.Event()

    def count(items, label, total):
        for item in items:
            yield item
            counted.set()

    monkeypatch.setattr(experiments, "progress_bar", count)
    with ThreadPoolExecutor(2) as threads:
        rows = batch_run(
            lambda seed: {"ok": seed or counted.wait(30)}, {}, iterations=2, executor=threads, progress=True
        )
    assert rows == [{"seed": 0, "ok": True}, {"seed": 1, "ok": 1}]


def read_former_rows():
    return [pickle.loads(file.read_bytes()[50:])[1] for file in Path("kept/runs").glob("*.run.former-*")]


def ask_program(seed):
    return {"answer": subprocess.run(["cat", "answer.txt"], capture_output=True, text=True, check=True).stdout}


def test_a_repeated_run_keeps_each_former_result_with_other_rows_once(capsys, text_snapshot):
    for answer, former in (("a", ""), ("a", ""), ("b", "a"), ("a", "ab"), ("b", "ab")):
        Path("answer.txt").write_text(answer)
        assert sweep(ask_program)[0]["answer"] == answer
        assert sorted(rows[0]["answer"] for rows in read_former_rows()) == [*former]
    assert len([*Path("kept/runs").glob("*.run")]) == 1
    assert capsys.readouterr().err.splitlines()[-1] == text_snapshot
