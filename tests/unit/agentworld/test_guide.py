"""Run the examples in docs/guides/experiments.md and docs/guides/forks.md."""

import importlib
import shutil
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import agentworld
from agentworld.world import World
from tests.readme import ROOT, code_block, code_blocks

EXPERIMENTS = "docs/guides/experiments.md"
FORKS = "docs/guides/forks.md"
GATEWAY = "http://127.0.0.1:8080"
RULES, _ = code_blocks("Run a simulation", "python", page=EXPERIMENTS)


@pytest.fixture(autouse=True)
def pond(tmp_path, monkeypatch, save_script):
    monkeypatch.chdir(tmp_path)
    Path("pond.py").symlink_to(save_script("pond.py", RULES))


@pytest.fixture
def town(tmp_path, monkeypatch):
    """An importable copy of the example town in the working directory."""
    shutil.copytree(ROOT / "examples" / "town", tmp_path, dirs_exist_ok=True)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(agentworld, "script", agentworld.Script())
    yield tmp_path
    for name in ("town", "people", "taxes", "policies"):
        sys.modules.pop(name, None)


def example(heading, page=EXPERIMENTS):
    return code_block(heading, "python", page=page)


def documented_output(heading, page=EXPERIMENTS):
    return code_block(heading, "text", page=page)


def run(code):
    names = {"__name__": "guide"}
    exec(compile(code, "guide", "exec"), names)
    return names


def test_network_example_prints_the_documented_output(capsys):
    rules, script = code_blocks("Start from data", "python", page=EXPERIMENTS)
    Path("virus.py").write_text(rules)
    run(script)
    assert capsys.readouterr().out == documented_output("Start from data")


def test_collector_example_prints_the_documented_tables(capsys):
    shutil.copy(ROOT / "examples/boltzmann/wealth.py", ".")
    run(example("Collect tables at each step"))
    printed = [line.rstrip() for line in capsys.readouterr().out.splitlines()]  # pandas pads some lines
    assert printed == documented_output("Collect tables at each step").splitlines()


@pytest.mark.parametrize(
    ("heading", "page"),
    [
        ("Run a simulation", EXPERIMENTS),
        ("Test agent programs", EXPERIMENTS),
        ("Let agents wait", EXPERIMENTS),
        ("Train agents with reinforcement learning", EXPERIMENTS),
        ("Fork an in-process world", FORKS),
    ],
)
def test_an_example_prints_the_documented_output(capsys, heading, page):
    run("\n".join(code for code in code_blocks(heading, "python", page=page) if code != RULES))
    assert capsys.readouterr().out == documented_output(heading, page)


def test_watched_run_example_writes_an_archive():
    run(example("Visualize a run").replace("range(100)", "range(10)"))["page"].close()
    assert Path("run.tar").exists()


def test_experiment_example_returns_the_documented_results():
    season = run(example("Run a parameter sweep"))["season"]
    for seed in (0, 1):
        row = {"seed": seed, "fish": 20, **season(seed, 20)}
        assert str(row) in documented_output("Run a parameter sweep")


def test_fast_example_prints_the_output_of_the_signed_run_and_writes_an_archive(capsys):
    run(example("Run faster"))
    assert capsys.readouterr().out == documented_output("Run faster") == documented_output("Run a simulation")
    assert Path("pond.tar").exists()


async def test_examples_that_load_the_town_run(town, capsys):
    """An archive stands in for the running town, and threads stand in for Dask."""
    sweep = example("Compare agent policies", FORKS)
    world = World([town / "town.py"])
    await importlib.import_module("taxes").season(world, 20, 10)
    world.export("town.tar")

    run(example("Load a running world into Python", FORKS).replace(GATEWAY, "town.tar"))
    untaxed, taxed = (int(line.split()[1]) for line in capsys.readouterr().out.splitlines())
    assert untaxed > taxed

    names = run(sweep.replace(GATEWAY, "town.tar").replace("iterations=10", "iterations=1"))
    assert [row["houses"] > 0 for row in names["rows"] if row["policy"] == "trader"] == [True, True]
    with ThreadPoolExecutor(4) as threads:
        assert names["batch_run"](names["run"], names["parameters"], executor=threads) == names["rows"]
