"""The processes of a sweep survive the loss of a worker, and end with their parent."""

import os
import signal
import subprocess
import sys
from concurrent.futures.process import BrokenProcessPool
from contextlib import suppress

import pytest

from agentworld.experiments import batch_run
from agentworld.sweeps.pool import MAX_ATTEMPTS, WorkerLost, WorkerPool

MODEL = """
import os
def model(seed, fate, log):
    with open(f"{log}/{fate}", "a") as file:
        file.write("x")
        attempt = file.tell()
    if fate == "always" or (fate == "once" and attempt == 1):
        os.kill(os.getpid(), 9)
    return {"attempt": attempt}
"""
DEATH_IN_A_REPLY = """
import os
from multiprocessing.connection import Connection
def send_half(connection, data):
    os.write(connection.fileno(), data[: len(data) // 2])
    os.kill(os.getpid(), 9)
Connection._send = send_half
"""
BUSY_PARENT = """
from agentworld.sweeps.pool import WorkerPool
with WorkerPool(1) as pool:
    pool.submit(exec, "print('busy', flush=True); sum(range(10**18))").result()  # sum never releases the lock
"""


def test_a_sweep_repeats_a_lost_run_and_names_only_the_run_that_always_dies(tmp_path, monkeypatch):
    (tmp_path / "fatal_model.py").write_text(MODEL)
    monkeypatch.syspath_prepend(tmp_path)
    model = __import__("fatal_model").model
    with pytest.raises(BrokenProcessPool, match=r"all 3 attempts.*SIGKILL") as error:
        batch_run(model, {"fate": ["early", "always", "once", "late"], "log": str(tmp_path)}, number_processes=2)
    rows = [(row["fate"], row["attempt"]) for row in error.value.finished_rows]
    assert rows == [("early", 1), ("once", 2), ("late", 1)]
    notes = " ".join(error.value.__notes__)
    assert (notes.count("'fate'"), notes.count("'always'")) == (1, 1)
    assert len((tmp_path / "always").read_text()) == MAX_ATTEMPTS


def test_a_model_that_a_worker_cannot_import_is_reported_with_the_error(tmp_path, monkeypatch):
    (tmp_path / "edited_model.py").write_text("def model(): pass")
    monkeypatch.syspath_prepend(tmp_path)
    model = __import__("edited_model").model
    (tmp_path / "edited_model.py").write_text("def model(")
    with WorkerPool(1) as pool, pytest.raises(BrokenProcessPool, match=r"SyntaxError.*edited_model\.py"):
        pool.submit(model).result()


def test_the_pool_outlasts_an_idle_death_an_exit_and_errors(tmp_path):
    with WorkerPool(1) as pool:
        os.kill(pool.submit(os.getpid).result(), signal.SIGKILL)
        program = f"import sys, tempfile; tempfile.mkdtemp(dir={str(tmp_path)!r}); sys.exit(0)"
        with pytest.raises(WorkerLost, match="3 attempts"):
            pool.submit(exec, program).result()
        assert len(list(tmp_path.glob("tmp*"))) == MAX_ATTEMPTS
        assert "Traceback" in str(pool.submit(int, "x").exception().__cause__)
        assert "pickle" in str(pool.submit(memoryview, b"").exception())
        pid = pool.submit(os.getpid).result()
    with pytest.raises(ProcessLookupError):
        os.kill(pid, 0)


def test_a_worker_that_dies_while_it_sends_a_result_fails_only_that_run():
    with WorkerPool(1) as pool:
        with pytest.raises(WorkerLost, match="SIGKILL"):
            pool.submit(exec, DEATH_IN_A_REPLY, {}).result()
        assert pool.submit(int, "7").result() == 7


@pytest.mark.parametrize("name", ["SIGKILL", "SIGTERM", "SIGINT"])
def test_a_worker_in_native_code_ends_with_its_parent(name):
    command = [sys.executable, "-c", BUSY_PARENT]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, start_new_session=True) as parent:
        try:
            assert parent.stdout.readline() == b"busy\n"
            parent.send_signal(signal.Signals[name])
            parent.communicate(timeout=120)  # the pipes stay open for as long as a worker or a guard lives
        finally:
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(parent.pid, signal.SIGKILL)
    assert parent.returncode == -signal.Signals[name]


def test_a_pool_without_a_size_stays_within_the_usable_cores(monkeypatch):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _pid: {0}, raising=False)
    with WorkerPool(None) as pool:
        futures = [pool.submit(os.getpid) for _ in range(4)]
        assert len({future.result() for future in futures}) == 1
