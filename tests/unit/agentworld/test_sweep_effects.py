"""A sweep fails if its seed or a swept parameter does not take effect."""

import multiprocessing
import random
import subprocess
import sys
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path

import pytest

from agentworld.experiments import batch_run
from agentworld.world import World

pytestmark = pytest.mark.quick


POND = """
from agentworld import chance, every_beat, start
start({"stock": 0})
@every_beat()
def grow(state):
    state["stock"] += chance(1_000_000)
"""


@pytest.fixture(autouse=True)
def rules(tmp_path, monkeypatch, save_script):
    monkeypatch.chdir(tmp_path)
    Path("pond.py").symlink_to(save_script("pond.py", POND))
    Path("still.py").symlink_to(save_script("still.py", POND.replace("chance(1_000_000)", "1").replace("chance, ", "")))


def measure(world, module="pond"):
    world.step(ms=1_000)
    return world.module_state(module)


def forgetful(seed):
    return {**measure(World("pond.py", fast=True)), "own": random.Random(seed).random()}


def forgetful_fork(baseline, seed):
    return measure(baseline.fork(f"run-{seed}"))


@pytest.mark.slow
@pytest.mark.parametrize("has_fork", [False, True])
def test_a_forgotten_seed_stops_the_sweep_at_its_second_seed(has_fork):
    model = partial(forgetful_fork, World("pond.py", seed=1, fast=True)) if has_fork else forgetful
    with pytest.raises(ValueError, match=r"passes no seed .* pass seed=seed to World") as error:
        batch_run(model, {}, iterations=100)
    assert len(error.value.finished_rows) == 2


def test_a_forgotten_seed_is_found_in_the_results_of_separate_jobs():
    for seed in (0, 1):
        batch_run(forgetful, {"seed": seed}, results="kept")
    with pytest.raises(ValueError, match="passes no seed"):
        batch_run(forgetful, {}, iterations=2, results="kept", check=False)


@pytest.mark.slow
def test_a_forgotten_seed_is_found_in_a_worker():
    pool = ProcessPoolExecutor(1, multiprocessing.get_context("spawn"))
    with pool, pytest.raises(ValueError, match="passes no seed"):
        batch_run(forgetful, {}, iterations=2, executor=pool)


@pytest.mark.parametrize(
    ("model", "runs"),
    [
        (lambda seed: measure(World("pond.py", seed=7, fast=True)), 2),
        (lambda seed: {"seed": seed, **measure(World("pond.py", seed=7, fast=True))}, 3),
    ],
)
def test_a_constant_seed_that_gives_equal_rows_stops_the_sweep(model, runs):
    with pytest.raises(ValueError, match="passes a constant seed") as error:
        batch_run(model, {}, iterations=3)
    assert len(error.value.finished_rows) == runs


@pytest.mark.slow
@pytest.mark.parametrize(
    "model",
    [
        lambda seed: {"n": 1},
        lambda seed: measure(World("still.py", fast=True), "still"),
        lambda seed: {"is_alive": bool(measure(World("pond.py", seed=seed, fast=True)))},
        lambda seed: measure(World("pond.py", fast=True).fork("run", seed=seed)),
        lambda seed: {**measure(World("pond.py", seed=7, fast=True)), "is_rare": seed == 2},
    ],
    ids=["no world", "deterministic", "equal outcomes", "seeded fork", "own generator"],
)
def test_a_model_that_needs_no_seed_or_uses_it_passes(model):
    assert len(batch_run(model, {}, iterations=3)) == 3


@pytest.mark.parametrize(
    "model", [lambda seed, tax: {"n": 1}, lambda seed, **_: {"n": 1}, lambda seed, **rest: {"n": rest.get("fee", 1)}]
)
def test_a_swept_parameter_that_the_model_never_reads_is_an_error(model):
    with pytest.raises(ValueError, match="never reads the parameter tax, and returns the same rows") as error:
        batch_run(model, {"tax": [0, 40]}, iterations=100)
    assert len(error.value.finished_rows) == 2


@pytest.mark.parametrize(
    "model", [lambda seed, fish=1, **_: {"n": fish}, lambda seed, **rest: {"n": rest.get("fish", 1)}]
)
def test_a_misspelled_parameter_is_not_swallowed(model):
    with pytest.raises(ValueError, match="never reads the parameter fsh; did you mean fish"):
        batch_run(model, {"fsh": 5})


@pytest.mark.parametrize(
    "model",
    [
        lambda seed, tax: {"n": tax * 0},
        lambda seed, tax: {"n": next(tax * 0 for _ in "a")},
        lambda seed, **rest: {"n": rest["tax"] * 0},
        lambda seed, **rest: {"n": len(rest)},
        lambda seed, tax: {"n": random.random()},
    ],
)
def test_a_parameter_may_have_no_effect_or_number_the_replicates(model):
    assert len(batch_run(model, {"tax": [0, 40]})) == 2


def test_a_finalizer_that_runs_after_the_modules_are_cleared_prints_no_error():
    script = """
import os, sys
from agentworld.sweeps import hooks
sys.addaudithook(hooks._on_event)
class Late:
    def __del__(self, audit=sys.audit): audit("open", "file", "r", 0)
os.late = hooks, Late()
"""
    assert subprocess.run([sys.executable, "-c", script], capture_output=True, check=True).stderr == b""
