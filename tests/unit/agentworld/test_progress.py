"""The progress bar of long runs and sweeps: where it appears, and where it stays quiet."""

import io
import os
import pty
import subprocess
import sys
import termios

import pytest

from agentworld.experiments import progress_bar

PROGRAM = """
import sys
from agentworld.experiments import batch_run, progress_bar

def model(seed):
    return {"sum": sum(progress_bar(range(seed + 2), "beats"))}

if __name__ == "__main__":
    rows = batch_run(model, {}, iterations=3, number_processes=int(sys.argv[1]), progress=sys.argv[2] == "True")
    print([row["sum"] for row in rows])
"""


def run_sweep(tmp_path, *, processes, progress, stderr):
    (tmp_path / "sweep.py").write_text(PROGRAM)
    command = [sys.executable, tmp_path / "sweep.py", str(processes), str(progress)]
    ended = subprocess.run(command, stdout=subprocess.PIPE, stderr=stderr, text=True, timeout=300, check=True)
    assert ended.stdout == "[1, 3, 6]\n"
    return ended.stderr


@pytest.mark.parametrize(("processes", "progress"), [(2, True), (1, False)])
def test_a_terminal_shows_the_bars_that_the_main_process_asks_for(tmp_path, processes, progress):
    controller, terminal = pty.openpty()
    with open(controller, "rb", buffering=0) as screen, open(terminal, "wb", buffering=0) as stderr:
        termios.tcsetwinsize(terminal, (24, 80))
        run_sweep(tmp_path, processes=processes, progress=progress, stderr=stderr)
        stderr.write(b"the end")
        shown = b""
        while not shown.endswith(b"the end"):
            shown += os.read(screen.fileno(), 4096)
    assert (b"runs: 100%" in shown and b"3/3" in shown) == progress
    assert (b"runs" in shown) == progress
    assert (b"beats: 100%" in shown) == (processes == 1)


def test_a_log_file_gets_no_bar(tmp_path):
    assert run_sweep(tmp_path, processes=1, progress=True, stderr=subprocess.PIPE) == ""


def test_a_notebook_gets_a_bar_although_it_is_no_terminal(monkeypatch):
    cell = type("OutStream", (io.StringIO,), {"__module__": "ipykernel.iostream"})()
    monkeypatch.setattr(sys, "stderr", cell)
    monkeypatch.setattr("tqdm.tqdm.monitor_interval", 0)  # its thread would outlive the test
    assert list(progress_bar(iter("abc"), "days", total=3)) == ["a", "b", "c"]
    assert "days: 100%" in cell.getvalue()
