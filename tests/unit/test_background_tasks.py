"""The table in ``tests/background_tasks.py`` lists exactly the tasks that run, and a real guard for each."""

import ast
import asyncio
import functools
import subprocess
import sys
from collections import Counter

import pytest

from agentworld_core.access import AccessPolicy
from agentworld_core.planning.node_config import LeaseConfig
from agentworld_core.planning.topology import NEW_WORLD
from agentworld_node.access_file import AccessFile
from agentworld_node.api.server import http_server
from agentworld_node.node import Node
from agentworld_operator import app, watches
from agentworld_operator.settings import Settings
from agentworld_supervisor.ports import free_port
from tests.background_tasks import GUARDS, LIBP2P, NODE, OPERATOR, TESTS
from tests.unit.node.material import Material, identity
from tests.unit.operator.harness import running
from tests.unit.operator.operating import create_controller, reconciled
from tests.waiting import eventually

pytestmark = pytest.mark.quick


ADVICE = "name each background task, and give it a row in tests/background_tasks.py"
PRODUCT = (str(TESTS.parent / "node"), str(TESTS.parent / "operator"))


def product_tasks() -> set[asyncio.Task[object]]:
    return {task for task in asyncio.all_tasks() if task.get_coro().cr_code.co_filename.startswith(PRODUCT)}


async def lasting_tasks() -> set[asyncio.Task[object]]:
    tasks = product_tasks()
    await asyncio.sleep(10)
    return tasks & product_tasks()


async def find_task_names(node: Node) -> set[str]:
    """Run a node, and return the names of the tasks that it starts with or that last."""
    tasks = set()

    def record_first_tasks() -> None:
        # This comes before their first step, in which a task ends if it has nothing to do in this world.
        asyncio.get_running_loop().call_soon(lambda: tasks.update(product_tasks()))

    run = asyncio.create_task(node.run(http_server(node), ready=record_first_tasks))
    await eventually(lambda: tasks, "the start of the node")
    await asyncio.sleep(1)
    tasks |= await lasting_tasks()
    node.stop()
    await run
    return {task.get_name() for task in tasks - {run}}


async def test_every_task_of_a_node_has_a_guard(tmp_path, silent_address):
    material = Material(tmp_path, validators=("v0",), others=("g0",), parameters=NEW_WORLD, lease=LeaseConfig())
    material.write_peers({"absent": int(silent_address.rpartition(":")[2])})
    material.write_settings({"reconcileLease": str(tmp_path / "reconcile"), "replayLease": str(tmp_path / "replay")})
    (tmp_path / "access.json").write_text(AccessPolicy(internal_key="5e" * 32).to_json())
    access_file = AccessFile(tmp_path / "access.json", internal_port=free_port(), identity=identity("g0"))
    names = await find_task_names(Node(material.config("v0")))
    names |= await find_task_names(Node(material.config("g0"), access_file=access_file))
    assert names == NODE.keys(), ADVICE


@pytest.mark.slow
@pytest.mark.real_time  # libp2p runs in a thread
async def test_every_task_of_the_libp2p_host_has_a_guard():
    from tests.integration.network.support import group  # importing libp2p would slow down `make test`

    async with group("both") as networks:
        await (network := networks.make()).start()
        assert {task.coro.__name__ for task in network.libp2p._session._nursery.child_tasks} == LIBP2P.keys(), ADVICE


async def test_every_task_of_the_operator_has_a_guard(monkeypatch):
    monkeypatch.setattr(watches, "_run_in_thread", lambda _kopf: asyncio.Event().wait())
    controller = create_controller(await running(1))
    serving = asyncio.create_task(app._serve(controller, Counter(), Settings(http_port=0)))
    await reconciled(controller)
    tasks = await lasting_tasks()
    serving.cancel()
    await asyncio.wait([serving])
    assert {task.get_name() for task in tasks - {serving}} == OPERATOR.keys(), ADVICE


@functools.cache
def parse(file: str) -> ast.Module:
    return ast.parse((TESTS / file).read_text(encoding="utf-8"))


def is_pytestmark(statement: ast.stmt) -> bool:
    return isinstance(statement, ast.Assign) and ast.unparse(statement.targets[0]) == "pytestmark"


def test_every_guard_exists_and_is_not_long():
    assert len(GUARDS) == len(NODE) + len(LIBP2P) + len(OPERATOR), "two tasks have the same name"
    for task, guard in GUARDS.items():
        file, *names = guard.split("::")
        scope, marks = parse(file), []
        for name in names:
            marks += [item for item in scope.body if is_pytestmark(item)]
            scope = next((item for item in scope.body if getattr(item, "name", "") == name), None)
            assert scope is not None, f"the guard of {task} does not exist: {guard}"
            marks += [item for item in scope.decorator_list if "parametrize" not in ast.unparse(item)]
        assert not any("mark.long" in ast.unparse(mark) for mark in marks), f"CI does not run the guard of {task}"


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_every_guard_fails_without_its_task():
    command = [sys.executable, "-m", "tests.background_tasks"]
    result = subprocess.run(command, cwd=TESTS.parent, capture_output=True, text=True, check=False)
    guarded = [line.removesuffix(": guarded") for line in result.stdout.splitlines() if line.endswith(": guarded")]
    assert (result.returncode, guarded) == (0, [*GUARDS]), result.stdout + result.stderr
