"""Run the examples in docs/guides/experiments.md."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

GUIDE = (Path(__file__).parents[3] / "docs/guides/experiments.md").read_text(encoding="utf-8")
RULES, TEST, AGENTS, WATCHED, EXPERIMENT, FUTURES, TRAINING = re.findall(r"```python\n(.*?)```", GUIDE, re.DOTALL)


@pytest.fixture(autouse=True)
def lake(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("lake.py").write_text(RULES)


def run(code):
    names = {"__name__": "guide"}
    exec(compile(code, "guide", "exec"), names)
    return names


@pytest.mark.slow
def test_example_tests_pass():
    tests = [value for name, value in run(TEST).items() if name.startswith("test_")]
    assert len(tests) == 2
    for test in tests:
        test()


def test_agents_example_prints_the_documented_output(capsys):
    run(AGENTS)
    assert f"    {capsys.readouterr().out}" in GUIDE


@pytest.mark.slow
def test_watched_run_example_writes_an_archive():
    run(WATCHED)["page"].close()
    assert Path("run.tar").exists()


@pytest.mark.slow
def test_experiment_example_returns_the_documented_results():
    """The fish stock is not compared, because it depends on the module's bytes, which change with the interpreter."""
    for seed in (0, 1):
        row = {"seed": seed, "fish": 20, **run(EXPERIMENT)["season"](seed, 20)}
        printed = re.escape(str(row)).replace(f"'stock':\\ {row['stock']}", r"'stock':\ \d+")
        assert re.search(printed, GUIDE), printed


@pytest.mark.slow
def test_fork_example_prints_the_documented_output(capsys):
    """The fish stock is not compared, for the same reason as in the previous test."""
    run(FUTURES)
    printed = "".join(f"    {line}\n" for line in capsys.readouterr().out.splitlines())
    assert re.sub(r"\d+}", "N}", printed) in re.sub(r"\d+}", "N}", GUIDE)


def test_training_environment_example_returns_rewards():
    env = run(TRAINING)["Lake"]()
    env.reset(seed=1)
    assert env.step({"ada": 5, "bob": 0})[1] == {"ada": 5, "bob": 0}
