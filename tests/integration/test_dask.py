"""Sweeps on a real Dask scheduler and workers on loopback. The workers' directory has none of the caller's files."""

import json
import os
import subprocess
import sys
from collections import Counter
from contextlib import ExitStack, closing, contextmanager
from importlib.util import find_spec
from pathlib import Path

import pytest

from agentworld_util.forks import ForkServer
from tests.readme import ROOT
from tests.waiting import wait_until

pytestmark = pytest.mark.skipif(not find_spec("distributed"), reason="needs Dask: pip install distributed")

PYTHONPATH = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(ROOT)]))
RULES = """
from agentworld import every_beat, start
from fees import FEE
start({"fee": FEE})
@every_beat()
def rest(lake):
    pass
"""
SCRIPT = """
import json, os, sys, time
from pathlib import Path
from distributed import Client
from agentworld.experiments import batch_run
from agentworld.world import World

def model(seed, signals):
    world = World("lake.py", seed=seed, fast=True)
    if seed == 1:
        world = world.fork("strict", ["strict/lake.py"])
    while Path(signals, f"hold-{seed}").exists():
        Path(signals, f"held-{seed}-{os.getpid()}").touch()
        time.sleep(0.05)
    if Path(signals, f"fail-{seed}").exists():
        raise KeyError(seed)
    Path(signals, f"finished-{seed}-{os.urandom(8).hex()}").touch()
    return world.module_state("lake")

if __name__ == "__main__":
    with Client(sys.argv[1]) as client:
        options = {"iterations": 6, "results": "kept", "executor": client.get_executor()}
        try:
            print(json.dumps(batch_run(model, {"signals": os.getcwd()}, **options)))
        except KeyError as error:
            print(json.dumps(error.finished_rows))
"""


class Cluster:
    def __init__(self, stack, directory):
        self.stack, self.directory = stack, directory
        file = directory / "scheduler.json"
        self.start("scheduler", "--port=0", f"--scheduler-file={file}")
        wait_until(lambda: file.exists() and file.read_text().endswith("}"), "the scheduler's address")
        self.address = json.loads(file.read_text())["address"]
        self.workers = {}
        # The script's imports take longer than its sweep, so each caller is a fork of a process that has them.
        imports = "distributed", "agentworld.experiments", "agentworld.world"
        self.callers = stack.enter_context(closing(ForkServer(imports, wrapper=("env", f"PYTHONPATH={PYTHONPATH}"))))

    def start(self, program, *arguments):
        loopback = "--host=127.0.0.1", "--no-dashboard", "--dashboard-address=127.0.0.1:0"
        command = sys.executable, "-m", f"distributed.cli.dask_{program}", *loopback, *arguments
        process = self.stack.enter_context(subprocess.Popen(command, cwd=self.directory))
        self.stack.callback(process.kill)
        return process

    def add_worker(self):
        worker = self.start("worker", self.address, "--nthreads=1", "--no-nanny", f"--local-directory={self.directory}")
        self.workers[worker.pid] = worker

    @contextmanager
    def call(self):
        """Run the script, with its streams in the files `output` and `errors`."""
        with open(os.devnull) as no_input, open("output", "w") as output, open("errors", "w") as errors:
            streams = no_input.fileno(), output.fileno(), errors.fileno()
            environment = os.environ | {"PYTHONPATH": PYTHONPATH}
            options = {"title": "sweep.py", "streams": streams, "environment": environment, "cwd": os.getcwd()}
            caller = self.callers.start("tests.integration.run_script", ["sweep.py", self.address], **options)
        try:
            yield caller
        finally:
            caller.kill()
            caller.wait(300)

    def sweep(self):
        with self.call() as caller:
            return read_fees(caller)

    def fail(self):
        with self.call() as caller:
            assert caller.wait(300) == 1
        return Path("errors").read_text()


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with ExitStack() as stack:
        yield Cluster(stack, tmp_path_factory.mktemp("workers"))


@pytest.fixture(autouse=True)
def study(cluster, tmp_path, monkeypatch):
    while len(cluster.workers) < 2:
        cluster.add_worker()
    monkeypatch.chdir(tmp_path)
    Path("strict").mkdir()
    files = {"sweep.py": SCRIPT, "lake.py": RULES, "fees.py": "FEE = 1"}
    for name, text in {**files, "strict/lake.py": RULES, "strict/fees.py": "FEE = 1"}.items():
        Path(name).write_text(text)


def read_fees(caller):
    assert caller.wait(300) == 0, Path("errors").read_text()
    return [(row["seed"], row["fee"]) for row in json.loads(Path("output").read_text())]


def count_executions():
    return Counter(int(file.name.split("-")[1]) for file in Path().glob("finished-*"))


def count_kept():
    return len(list(Path("kept").glob("*.run")))


def wait_for_held_run(caller):
    def is_held():
        assert caller.poll() is None, Path("errors").read_text()
        # Dask repeats a run whose result is still on its way to the caller when the worker dies.
        return list(Path().glob("held-5-*")) and count_executions().total() == count_kept() >= 2

    wait_until(is_held, "kept runs and a held one")


def test_workers_get_the_rule_files_of_the_caller_and_only_failed_or_changed_runs_are_repeated(cluster):
    Path("fail-2").touch()
    assert cluster.sweep() == [(seed, 1) for seed in (0, 1, 3, 4, 5)]
    Path("fail-2").unlink()
    Path("strict/fees.py").write_text("FEE = 2")
    assert [seed for seed, _ in cluster.sweep()] == list(range(6))
    assert count_executions() == Counter([*range(6), 1])
    assert not list(cluster.directory.rglob("lake.py")) + list(cluster.directory.rglob("*.run"))


def test_an_outdated_rule_file_on_a_worker_is_not_used(cluster, request):
    for name, text in {"lake.py": RULES, "fees.py": "FEE = 99"}.items():
        (cluster.directory / name).write_text(text)
        request.addfinalizer((cluster.directory / name).unlink)
    assert cluster.sweep() == [(seed, 1) for seed in range(6)]


def test_a_rule_file_that_the_caller_lacks_too_is_reported(cluster):
    Path("strict/lake.py").unlink()
    errors = cluster.fail()
    assert "strict/lake.py" in errors
    assert "5 of 6 runs succeeded" in errors


def test_a_worker_with_an_outdated_model_adds_no_results(cluster):
    script = SCRIPT.replace("if __name__", "from outdated import model\nif __name__")
    for fee in (1, 22):
        for directory in (cluster.directory, Path()):
            (directory / "outdated.py").write_text(f"FEE = {fee}\ndef model(seed, signals):\n    return {{'fee': FEE}}")
        if fee == 1:
            # Dask gives each idle worker one of the runs, so all of them import the first version.
            Path("sweep.py").write_text(script.replace('"kept"', "None"))
            cluster.sweep()
    Path("sweep.py").write_text(script)
    assert "a worker has imported another version of" in cluster.fail()
    assert count_kept() == 0


def test_killing_the_caller_loses_no_finished_run(cluster):
    Path("hold-5").touch()
    with cluster.call() as caller:
        wait_for_held_run(caller)
        caller.kill()
    kept = {file: file.stat().st_ino for file in Path("kept").glob("*.run")}
    Path("hold-5").unlink()
    assert cluster.sweep() == [(seed, 1) for seed in range(6)]
    assert {file: file.stat().st_ino for file in kept} == kept
    assert list(count_executions().values()).count(1) >= len(kept)
    assert count_kept() == 6


def test_a_worker_repeats_a_kept_run_and_reveals_a_link_to_another_file(cluster):
    model = 'def model(seed, signals):\n    return {"fee": int(Path(signals, "link").resolve().read_text())}\n'
    Path("sweep.py").write_text(SCRIPT.replace("if __name__", f"{model}if __name__"))
    for fee in (1, 2):
        Path(f"{fee}.txt").write_text(str(fee))
        Path("link").unlink(missing_ok=True)
        Path("link").symlink_to(f"{fee}.txt")
        assert cluster.sweep() == [(seed, fee) for seed in range(6)]
    assert count_kept() == 12


def test_killing_a_worker_loses_no_run_and_counts_none_twice(cluster):
    Path("hold-5").touch()
    with cluster.call() as caller:
        wait_for_held_run(caller)
        (held,) = Path().glob("held-5-*")
        cluster.workers.pop(int(held.name.split("-")[2])).kill()
        Path("hold-5").unlink()
        assert read_fees(caller) == [(seed, 1) for seed in range(6)]
    assert count_executions() == Counter(range(6))
    assert count_kept() == 6
