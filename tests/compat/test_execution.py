"""A differential fuzzer: encodings, errors, scans, hashes, receipts and fuel are the same as in the previous release.

`EXECUTION_SEEDS=1000 make compat ARGS='-k test_execution'` runs the first thousand seeds.
"""

import json
import select
import subprocess
import sys
from pathlib import Path

import pytest

from agentworld.modules import engine
from agentworld_core.codec import encode
from tests.bench.processes import build_environment
from tests.compat import execute_blocks as program
from tests.compat import kernel_cases
from tests.effort import seeds
from tests.releases import PREVIOUS_PROTOCOL_VERSION as VERSION
from tests.releases import PREVIOUS_RELEASE, extract_release
from tests.unit.generated.crowd import generate_crowd
from tests.unit.generated.world import SCENARIOS, Scenario, generate_blocks

NEWEST_SCENARIOS = [
    Scenario(version=VERSION, script=True),
    Scenario(version=VERSION, batches=True),
    Scenario(version=5, upgrade_to=VERSION),
]
OLDER_SCENARIOS = [
    *(Scenario(version=version, script=True) for version in (7, 6)),
    *(Scenario(version=version, batches=True) for version in (7, 6)),
    *SCENARIOS,
]


@pytest.fixture(scope="module")
def environment(tmp_path_factory):
    """The environment of a process that imports the release's source."""
    source = tmp_path_factory.mktemp("release")
    extract_release(PREVIOUS_RELEASE, source, "node")
    environment = build_environment([source / "node", Path(__file__).parents[2]])
    locate = [sys.executable, "-c", "import agentworld_core; print(agentworld_core.__file__)"]
    assert subprocess.check_output(locate, env=environment, text=True, timeout=60).startswith(str(source))
    return environment


def serve(module, environment):
    """Yield a function that sends a line of words to a module that runs as a program, and returns its answer."""
    command = [sys.executable, "-P", module.__file__]
    with subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as child:

        def ask(*words):
            print(*words, file=child.stdin, flush=True)
            assert select.select([child.stdout], [], [], 300)[0], "the release has not answered"
            return json.loads(child.stdout.readline())

        yield ask
        child.kill()


@pytest.fixture(scope="module")
def release(environment):
    yield from serve(program, environment)


@pytest.fixture(scope="module")
def released_cases(environment):
    yield from serve(kernel_cases, environment)


def compare(blocks, release):
    encodings = [encode(blocks[0].genesis), *(encode(block.bundle) for block in blocks)]
    expected = release(*(data.hex() for data in encodings))
    assert program.execute_blocks(encodings) == expected
    assert len(expected) == len(blocks)


@pytest.mark.parametrize("seed", seeds("EXECUTION_SEEDS", 51, few=0, some=len(NEWEST_SCENARIOS)))
def test_generated_worlds_have_the_results_of_the_release(seed, release):
    scenarios = [*NEWEST_SCENARIOS, *OLDER_SCENARIOS]
    compare(list(generate_blocks(seed, engine(), scenarios[seed % len(scenarios)])), release)


@pytest.mark.parametrize("seed", seeds("EXECUTION_SEEDS", 18, few=0, some=3))
def test_generated_crowds_have_the_results_of_the_release(seed, release):
    blocks = list(generate_crowd(seed, engine(), version=VERSION))
    codes = {receipt.code for block in blocks for receipt in block.execution.receipts}
    assert codes >= {"", "denied"}
    compare(blocks, release)


@pytest.mark.parametrize("seed", seeds("EXECUTION_SEEDS", 100, few=0, some=3))
def test_the_codec_the_tree_and_the_reader_have_the_results_of_the_release(seed, released_cases):
    assert kernel_cases.run_cases(seed) == released_cases(seed)
