"""A differential fuzzer: generated worlds give the same hashes, receipts and fuel as with the source of 0.4.0.

`EXECUTION_SEEDS=1000 make compat ARGS='-k test_execution'` runs the first thousand seeds.
"""

from __future__ import annotations

import json
import select
import subprocess
import sys

import pytest

from agentworld.modules import engine
from agentworld_core.codec import encode
from tests.bench.processes import build_environment
from tests.compat import execute_blocks as program
from tests.effort import seeds
from tests.releases import extract_release
from tests.unit.generated.crowd import generate_crowd
from tests.unit.generated.world import SCENARIOS, Scenario, generate_blocks

RELEASE, VERSION = "d09390d0", 6
NEWEST_SCENARIOS = [
    Scenario(version=VERSION, script=True),
    Scenario(version=VERSION, batches=True),
    Scenario(version=5, upgrade_to=VERSION),
]

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def release(tmp_path_factory):
    """A function that executes blocks in a process with the release's source, which has no Rust extension."""
    source = tmp_path_factory.mktemp("release")
    extract_release(RELEASE, source, "node")
    (source / "node/agentworld_native.py").write_text("raise ImportError")
    environment = build_environment([source / "node"])
    locate = [sys.executable, "-c", "import agentworld_core; print(agentworld_core.__file__)"]
    assert subprocess.check_output(locate, env=environment, text=True, timeout=60).startswith(str(source))
    command = [sys.executable, "-P", program.__file__]
    with subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as child:

        def execute(encodings):
            print(*(data.hex() for data in encodings), file=child.stdin, flush=True)
            assert select.select([child.stdout], [], [], 300)[0], "the release has not answered"
            return json.loads(child.stdout.readline())

        yield execute
        child.kill()


def compare(blocks, release):
    encodings = [encode(blocks[0].genesis), *(encode(block.bundle) for block in blocks)]
    expected = release(encodings)
    assert program.execute_blocks(encodings) == expected
    assert len(expected) == len(blocks)


@pytest.mark.parametrize("seed", seeds("EXECUTION_SEEDS", 51, few=0, some=len(NEWEST_SCENARIOS)))
def test_generated_worlds_have_the_results_of_the_release(seed, release):
    scenarios = [*NEWEST_SCENARIOS, *SCENARIOS]
    compare(list(generate_blocks(seed, engine(), scenarios[seed % len(scenarios)])), release)


@pytest.mark.parametrize("seed", seeds("EXECUTION_SEEDS", 18, few=0, some=3))
def test_generated_crowds_have_the_results_of_the_release(seed, release):
    blocks = list(generate_crowd(seed, engine(), version=VERSION))
    codes = {receipt.code for block in blocks for receipt in block.execution.receipts}
    assert codes >= {"", "denied"}
    compare(blocks, release)
