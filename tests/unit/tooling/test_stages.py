"""hack/stages runs every stage, and reports its result and the CPU time of all its processes."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

MAKEFILE = """
budget: ; @echo 'OVER BUDGET'
good: ; @echo '==== 1 passed in 0.1s ===='
bad: ; @echo 'FAILED tests/test_x.py::test_y - assert 0'; false
last: ; @touch last-has-run
left right: ; @touch $@-runs; timeout 60 sh -c 'until [ -e left-runs ] && [ -e right-runs ]; do sleep 0.05; done'
detached:
\t@setsid python3 -c 'while __import__("time").process_time() < 1: pass' & echo $$! >pid
\t@timeout 60 sh -c 'while kill -0 $$(cat pid); do sleep 0.2; done'
"""
pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the lanes and the CPU time of orphans need Linux")


def run_stages(folder, *stages):
    (folder / "hack").mkdir()
    for name in ("stages", "cpu-time"):
        shutil.copy(Path(__file__).parents[3] / "hack" / name, folder / "hack")
    (folder / "Makefile").write_text(MAKEFILE)
    environment = {"PATH": f"{Path(sys.executable).parent}:/usr/bin:/bin"}
    command = [folder / "hack/stages", *stages]
    return subprocess.run(command, env=environment, capture_output=True, text=True, check=False)


@pytest.mark.parametrize("stages", ["bad,last", "bad,--lane,last", "--lane,bad last", "--lane,good,--lane,bad,last"])
def test_a_failed_stage_fails_the_run_and_hides_no_later_one(tmp_path, stages):
    result = run_stages(tmp_path, *stages.split(","))
    assert (result.returncode, (tmp_path / "last-has-run").exists()) == (1, True)
    assert "failed tests:\nFAILED tests/test_x.py::test_y" in result.stdout


def test_lanes_run_at_the_same_time_and_an_excess_heads_the_summary(tmp_path):
    result = run_stages(tmp_path, "last", "--lane", "left", "good", "--lane", "right", "detached")
    assert result.returncode == 0
    assert "\nOVER BUDGET\nstage " in result.stdout
    cpu_seconds = dict(re.findall(r"^(\w+) +ok +\d+ +([\d.]+)", result.stdout, re.MULTILINE))
    assert sorted(cpu_seconds) == ["detached", "good", "last", "left", "right"]
    assert float(cpu_seconds["detached"]) >= 0.9  # the process has counted this itself, so it holds on any machine
