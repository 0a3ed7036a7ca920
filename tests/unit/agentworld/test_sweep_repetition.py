"""Before a sweep reuses results, it repeats one run, which reveals a changed input that it cannot observe."""

import functools
import importlib
import itertools
import os
import pickle
import runpy
import socket
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from datetime import UTC, datetime
from pathlib import Path
from types import ModuleType

import numpy as np
import pandas as pd
import pytest
from pyarrow import dataset

from agentworld.experiments import batch_run
from agentworld.sweeps.results import _build_prefix
from tests.readme import code_blocks


@pytest.fixture(autouse=True)
def hidden(tmp_path, monkeypatch):
    """Return the state of a library, which no sweep observes. The models reach it as ``os.hidden``."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    state = ModuleType("hidden")
    state.n, state.calls, state.act = 1, [], lambda seed: None
    monkeypatch.setattr(os, "hidden", state, raising=False)
    yield state
    sys.modules.pop("helper", None)


def model(seed):
    os.hidden.calls.append(seed)
    return os.hidden.act(seed) or {"n": os.hidden.n}


def sweep(seeds=range(3), function=model, **options):
    os.hidden.calls.clear()
    return [row.get("n") for row in batch_run(function, {"seed": seeds}, results="kept", **options)]


def read_files():
    return {file: file.read_bytes() for file in Path("kept").iterdir()}


def test_the_fastest_run_is_repeated_once_and_its_result_stays(hidden, monkeypatch):
    hidden.seconds = 0
    monkeypatch.setattr(time, "perf_counter", lambda: hidden.seconds)
    hidden.act = lambda seed: setattr(hidden, "seconds", hidden.seconds + (5, 1, 3)[seed])
    sweep()
    files = read_files()
    assert (sweep(), hidden.calls, read_files()) == ([1, 1, 1], [1], files)


@pytest.mark.parametrize("has_threads", [False, True])
def test_other_rows_repeat_all_runs_and_leave_the_old_results_for_an_undo(hidden, capsys, has_threads):
    with ThreadPoolExecutor(2) if has_threads else nullcontext() as executor:
        sweep(executor=executor)
        files, hidden.n = read_files(), 2
        assert (sweep(check=False), hidden.calls) == ([1, 1, 1], [])
        assert sweep(executor=executor) == [2, 2, 2]
    report = capsys.readouterr().err
    assert "now differs in n" in report
    assert "pass check=False" in report
    assert files.items() < read_files().items()
    assert (sweep(), len(hidden.calls)) == ([2, 2, 2], 1)
    hidden.n = 1
    assert sweep() == [1, 1, 1]
    assert capsys.readouterr().err.endswith("reused 3 of 3 runs\n")


@pytest.mark.parametrize("seeds", [[0], [3]], ids=["repeated", "new"])
def test_the_fresh_results_of_one_job_do_not_vouch_for_those_of_another(hidden, seeds):
    sweep()
    hidden.n = 2
    sweep(seeds)
    assert sweep(range(4)) == [2, 2, 2, 2]


@pytest.mark.parametrize(
    "noise",
    [
        lambda: time.perf_counter_ns(),  # noqa: PLW0108 - like the others
        lambda: {"duration": time.perf_counter_ns()},
        lambda: os.getpid(),  # noqa: PLW0108 - it is replaced below
        lambda: int(time.time()),
        lambda: time.ctime(time.time()),
        lambda: datetime.fromtimestamp(time.time(), UTC).date(),
        lambda: [float("nan"), np.float32("nan"), np.arange(9.0)[::2], {"b", "a"}, pd.DataFrame({"a": [np.nan]})],
    ],
)
def test_a_column_about_the_execution_neither_repeats_the_runs_nor_hides_a_change(hidden, noise, monkeypatch, capsys):
    hidden.act = lambda seed: {"n": hidden.n, "noise": noise()}
    with monkeypatch.context() as earlier:
        earlier.setattr(os, "getpid", lambda: 4_000_001)
        earlier.setattr(time, "time", lambda: 1e9)
        sweep()
    sweep()
    assert capsys.readouterr().err.endswith("reused 3 of 3 runs\n")
    hidden.n = 2
    assert sweep() == [2, 2, 2]


def test_rows_may_change_their_order_but_not_exchange_their_values(hidden):
    hidden.act = lambda seed: [{"a": 1, "n": 1}, {"a": 2, "n": 2}]
    sweep([0])
    hidden.act = lambda seed: [{"n": 2, "a": 2}, {"a": 1, "n": 1}]
    assert (sweep([0]), hidden.calls) == ([1, 2], [0])
    hidden.act = lambda seed: [{"a": 1, "n": 2}, {"a": 2, "n": 1}]
    assert sweep([0]) == [2, 1]


def test_a_change_inside_a_long_array_is_found(hidden):
    hidden.act = lambda seed: {"n": np.insert(np.zeros(5_000), 2_500, hidden.n)}
    sweep([0])
    hidden.n = 2
    assert sweep([0])[0].sum() == 2


def test_a_repetition_that_fails_returns_no_rows(hidden):
    sweep()
    hidden.act = lambda seed: 1 / 0
    with pytest.raises(ZeroDivisionError, match="repeated to check kept; check=False") as error:
        sweep()
    assert error.value.finished_rows == []


@pytest.mark.parametrize("effect", ["connection", "open connection", "credential", "file"])
def test_a_run_that_may_cost_money_or_writes_a_file_is_repeated_only_on_request(hidden, effect, capsys):
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as client:
        hidden.act = {
            "connection": lambda seed: socket.create_connection(server.getsockname()).close(),
            "open connection": lambda seed: client.sendall(b"question"),
            "credential": lambda seed: os.getenv("LAB_API_KEY"),
            "file": lambda seed: Path("log").open("a").close(),
        }[effect]
        sweep()
        hidden.n = 2
        assert (sweep(), hidden.calls) == ([1, 1, 1], [])
        assert "nothing was checked" in capsys.readouterr().err
        assert sweep(check=True) == [2, 2, 2]


def test_a_run_that_may_have_found_a_paid_answer_in_a_cache_is_not_repeated(hidden):
    hidden.act = lambda seed: None if seed else os.getenv("LAB_API_KEY")
    sweep()
    sweep()
    assert hidden.calls == []


def test_outdated_runs_that_may_cost_money_stop_the_sweep(hidden):
    hidden.act = lambda seed: os.getenv("LAB_API_KEY") if seed == 2 else None
    sweep()
    files, hidden.n = read_files(), 2
    with pytest.raises(RuntimeError, match=r"check=True to run them again, or check=False to reuse") as error:
        sweep()
    assert (error.value.finished_rows, 2 in hidden.calls, read_files()) == ([], False, files)
    assert sweep(check=True) == [2, 2, 2]


def test_a_result_without_a_record_of_its_execution_is_reused_unchecked(hidden, capsys):
    sweep([0])
    ((file, data),) = read_files().items()
    record, *rest = pickle.loads(data[50:])
    payload = pickle.dumps((record[:2], *rest))
    file.rename(file.with_name(file.name.replace(".0.", "."))).write_bytes(
        _build_prefix(file.name.partition("-")[0], payload) + payload
    )
    assert (sweep([0]), hidden.calls) == ([1], [])
    assert "nothing was checked" in capsys.readouterr().err


def test_a_link_that_points_to_another_file_is_noticed():
    for n in (1, 2):
        Path(f"{n}.txt").write_text(str(n))
        Path("link").unlink(missing_ok=True)
        Path("link").symlink_to(f"{n}.txt")
        assert sweep([0], lambda seed: {"n": int(Path("link").resolve().read_text())}) == [n]


def test_a_model_can_use_an_arrow_dataset_and_a_generic_function(capsys):
    for n, _ in itertools.product((1, 2), range(2)):
        pd.DataFrame({"n": [n]}).to_parquet("n.parquet")
        data, convert = dataset.dataset("n.parquet"), functools.singledispatch(lambda value: value)
        convert.register(list, lambda values: values[0])
        assert sweep([0], lambda seed: {"n": convert(data.to_table()["n"].to_pylist())}) == [n]  # noqa: B023
    assert capsys.readouterr().err.count("reused 1 of 1") == 2


def test_results_after_an_automatic_reload_are_reused_after_a_restart(monkeypatch, capsys):
    monkeypatch.setitem(sys.modules, "IPython.extensions.autoreload", ModuleType("autoreload"))
    for n in (1, 2):
        Path("helper.py").write_text(f"N = {n}")
        importlib.import_module("helper").N = n  # IPython patches the module in place
        sweep()
    del sys.modules["helper"]
    importlib.import_module("helper")
    sweep()
    assert capsys.readouterr().err.endswith("reused 3 of 3 runs\n")


def test_the_jobs_of_the_guide_share_their_results(monkeypatch, capsys):
    page = "docs/guides/experiments.md"
    Path("pond.py").write_text(code_blocks("Run a simulation", "python", page=page)[0])
    Path("sweep.py").write_text(code_blocks("Split a sweep into jobs", "python", page=page)[0])
    for arguments in ("--steps 2 --jobs 2 --job 0", "--steps 2 --jobs 2 --job 1", "--steps 2", "--steps 1 --jobs 10"):
        monkeypatch.setattr(sys, "argv", ["sweep.py", *arguments.split()])
        runpy.run_path("sweep.py", run_name="__main__")
    report = capsys.readouterr().err
    assert "reused 20 of 20 runs" in report, report
    assert "because the value of args.steps has changed" in report
