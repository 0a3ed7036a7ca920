"""`agentworld verify` with real worker processes: their results count, and they never outlive the command."""

import json
import os
import signal
import subprocess
from contextlib import closing, contextmanager
from dataclasses import replace
from functools import partial

import psutil
import pytest
import yaml

from agentworld_cli.sources import open_source
from agentworld_client.audit import archive_index, parallel, range_workers
from agentworld_node.storage.world_file import WorldFile
from tests import processes, readme
from tests.integration.worlds import CLI, SECONDS
from tests.unit.cli.commands.test_offline_audit import invoke, write_data_dir
from tests.unit.core.ledger.chains import PARAMETERS, Chain, make_genesis
from tests.unit.core.world.agents import action, register
from tests.waiting import wait_until

RANGE_BLOCKS = 16
HEIGHT = 4 * RANGE_BLOCKS + 5
LONG_HEIGHT = 2 * parallel.MIN_RANGE_BLOCKS + 8
PARENT_PIPE, WORKER_PIPE = (f"{height:012d}.cbor" for height in (1, 2 * parallel.MIN_RANGE_BLOCKS + 1))


def build_chain(height: int, *, snapshot_interval: int) -> Chain:
    sizes = {"snapshot_interval": snapshot_interval, "journal_events_per_segment": snapshot_interval // 4}
    chain = Chain(make_genesis(parameters=replace(PARAMETERS, **sizes)))
    chain.commit(register("ada"))
    for nonce in range(1, height):
        chain.commit(action("ada", "agent.move", {"to": [nonce, 0]}, nonce))
    return chain


@pytest.fixture(scope="module")
def chain() -> Chain:
    return build_chain(HEIGHT, snapshot_interval=RANGE_BLOCKS)


@pytest.fixture(scope="module")
def data(chain, tmp_path_factory):
    return write_data_dir(tmp_path_factory.mktemp("audit") / "data", chain, chain.bundles)


@pytest.fixture(scope="module")
def long_chain() -> Chain:
    """A chain that has two ranges of the default length, so that a command in its own process starts a worker."""
    return build_chain(LONG_HEIGHT, snapshot_interval=parallel.MIN_RANGE_BLOCKS)


@pytest.fixture(scope="module")
def long_data(long_chain, tmp_path_factory):
    return write_data_dir(tmp_path_factory.mktemp("audit") / "data", long_chain, long_chain.bundles)


@pytest.fixture
def results(monkeypatch):
    """Make the parent leave each of its short ranges to the workers, and record whether they have verified it."""
    monkeypatch.setattr(parallel, "MIN_RANGE_BLOCKS", RANGE_BLOCKS)
    results, take = [], range_workers.RangeWorkers.take

    async def take_late(workers, heights):
        wait_until(lambda: not workers._waiting, "the workers have taken all ranges")
        result = await take(workers, heights)
        results.append(result is not None)
        return result

    monkeypatch.setattr(range_workers.RangeWorkers, "take", take_late)
    return results


def compare_jobs(*words) -> int:
    one, many = (invoke("verify", *words, "-o", "json", "--jobs", jobs) for jobs in (1, 2))
    assert (many.exit_code, many.stdout, many.stderr) == (one.exit_code, one.stdout, one.stderr)
    return one.exit_code


def test_workers_verify_a_data_directory_and_an_archive(data, tmp_path, results, caplog, monkeypatch):
    # Workers start from the snapshots in the index, which so short an archive would not have.
    monkeypatch.setattr(archive_index, "MIN_BLOCKS", RANGE_BLOCKS)
    monkeypatch.setattr(archive_index, "is_worth_keeping", lambda **_: True)
    assert invoke("export", tmp_path / "world.tar", "--source", data).exit_code == 0
    assert compare_jobs(data, "--replay") == 0
    assert results == [True] * 3
    results.clear()
    assert compare_jobs(tmp_path / "world.tar", "--no-replay") == 0
    assert set(results) == {True}

    content = bytearray((tmp_path / "world.tar").read_bytes())
    content[content.index(f"blocks/{3 * RANGE_BLOCKS:012d}/receipts.cbor".encode()) + 520] ^= 1
    (tmp_path / "world.tar").write_bytes(content)
    assert compare_jobs(tmp_path / "world.tar") == 4
    assert not caplog.records, "the index is intact"


def test_an_archive_that_is_long_enough_for_workers_gets_an_index(long_data, tmp_path):
    assert invoke("export", tmp_path / "world.tar", "--source", long_data).exit_code == 0
    assert archive_index.is_index(archive_index.index_path(tmp_path / "world.tar"))


def test_damage_in_the_range_of_a_worker_is_reported_as_by_one_job(chain, tmp_path, results):
    damaged = write_data_dir(tmp_path / "data", chain, chain.bundles)
    with WorldFile(damaged / "world.sqlite") as world:
        world.delete([chain.bundles[3 * RANGE_BLOCKS + 8].block.action_root])
    assert compare_jobs(damaged, "--replay") == 1
    assert results == [True, True, False]


def test_a_worker_that_cannot_open_the_source_exits(caplog):
    setup = range_workers.WorkerSetup(partial(open_source, "/no/such/directory"))
    with closing(range_workers.RangeWorkers(setup, "", [])) as workers:
        workers.start(1)
        wait_until(lambda: "ended early" in caplog.text, "the warning")
        assert workers._processes[0].wait(SECONDS) == 1


@contextmanager
def blocked_audit(data, store):
    """Yield a command with the default number of jobs and its workers. Two pipes in the cache keep them waiting."""
    for name in (PARENT_PIPE, WORKER_PIPE):
        os.mkfifo(store / name)
    jobs = [] if len(os.sched_getaffinity(0)) > 1 else ["--jobs=2"]
    words = [*CLI, "verify", data, "--store", store, "-o", "json", *jobs]
    with processes.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.PIPE, start_new_session=True) as command:
        try:
            wait_until(lambda: len(os.listdir(store)) > 2, "a worker has verified a block")
            yield command, psutil.Process(command.pid).children()
        finally:
            command.kill()


def release(store) -> None:
    (store / PARENT_PIPE).write_bytes(b"")


def is_gone(process: psutil.Process) -> bool:
    try:
        return process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_no_worker_outlives_the_command(long_data, tmp_path, number):
    with blocked_audit(long_data, tmp_path) as (command, workers):
        assert workers
        os.killpg(command.pid, number)
        if number == signal.SIGINT:
            release(tmp_path)
        assert command.communicate(timeout=SECONDS) == (b"", b"")
        assert command.returncode == (130 if number == signal.SIGINT else -number)
        wait_until(lambda: all(map(is_gone, workers)), "the workers have ended")


def test_the_command_does_the_work_of_a_killed_worker(long_data, tmp_path, long_chain):
    with blocked_audit(long_data, tmp_path) as (command, workers):
        for worker in workers:
            worker.kill()
        (tmp_path / WORKER_PIPE).unlink()
        release(tmp_path)
        output, errors = command.communicate(timeout=SECONDS)
    assert (command.returncode, json.loads(output)["state_root"]) == (0, long_chain.state.state_root)
    assert b"--jobs" in errors


def test_the_parts_of_the_example_job_add_up(data, chain, tmp_path):
    job = yaml.safe_load((readme.ROOT / "examples/audit/job.yaml").read_text())["spec"]
    (container,) = job["template"]["spec"]["containers"]
    script = container["command"][-1].replace("agentworld verify", f"{' '.join(CLI)} verify {data}")
    script = script.replace(f"2>{container['terminationMessagePath']}", f"2>{tmp_path}/messages")
    settings = os.environ | {item["name"]: item["value"] for item in container["env"] if "value" in item}
    settings |= {"GENESIS": chain.state.genesis_hash, "HEIGHT": str(HEIGHT)}
    parts = [
        json.loads(subprocess.check_output(["sh", "-c", f"JOB_COMPLETION_INDEX={index}; {script}"], env=settings))
        for index in range(job["completions"])
    ]
    assert (parts[0]["from_height"], parts[-1]["block_hash"]) == (1, chain.state.block_hash)
    assert [part["prev_block_hash"] for part in parts[1:]] == [part["block_hash"] for part in parts[:-1]]
