"""Worlds in several threads, as under batch_run, do not disturb each other or the rest of the program."""

import importlib
import sys
import threading
import types
from concurrent.futures import ThreadPoolExecutor

import pytest

import agentworld
from agentworld import modules
from agentworld.native import NativeScript, running
from agentworld.testing import call

INN = """from agentworld import on

FEE: "int" = 1


@on("inn.stay")
def stay(state, action, nights: int):
    return FEE // nights
"""


@pytest.fixture
def inn(tmp_path, monkeypatch):
    (tmp_path / "inn.py").write_text(INN)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(agentworld, "script", agentworld.Script())
    yield tmp_path / "inn.py"
    sys.modules.pop("inn", None)


def test_native_rules_leave_the_imports_of_other_threads_alone(tmp_path, monkeypatch):
    (tmp_path / "study.py").write_text("")
    (tmp_path / "prices.py").write_text("import rates\n")
    (tmp_path / "rates.py").write_text("")
    probe = "import sys, prices\nsys.modules['study'].seen = [*sys.modules['study'].path], 'rates' in sys.modules\n"
    (tmp_path / "rules.py").write_text(probe)
    study = types.ModuleType("study")
    study.path = sys.path
    monkeypatch.setitem(sys.modules, "study", study)
    NativeScript(tmp_path / "rules.py")
    assert study.seen == (sys.path, True)
    assert not {"prices", "rates", "rules"} & sys.modules.keys()


def test_a_rule_can_be_tested_while_another_thread_runs_a_script(inn):
    rule = importlib.import_module("inn").stay
    with ThreadPoolExecutor(1) as pool:
        with running(agentworld.Script()):
            answer = pool.submit(call, rule, {}, {"nights": 1})
            with pytest.raises(TimeoutError):
                answer.result(timeout=0.1)
        assert answer.result(timeout=300).result == 1


def test_threads_share_one_sandbox(monkeypatch):
    """The second thread must not start to create a sandbox while the first one is creating it."""
    both_inside = threading.Barrier(2)

    def create():
        with pytest.raises(threading.BrokenBarrierError):
            both_inside.wait(timeout=0.1)

    monkeypatch.setattr(modules, "_create_engine", create)
    with ThreadPoolExecutor(2) as pool:
        for future in [pool.submit(modules.engine) for _ in range(2)]:
            future.result()
