"""A node process that rebuilds its world file answers the probes, and resumes after SIGKILL."""

import asyncio
import re
import sys
from pathlib import Path

import pytest

from agentworld_node.storage.world_file import WORLD_DB, WorldFile
from tests.integration.node.cluster_of_nodes import NodeProcess, cluster
from tests.unit.node.material import Material, registrations
from tests.unit.node.storage.damage import flip_page
from tests.waiting import until

pytestmark = pytest.mark.integration

SLOW_NODE = (sys.executable, "-m", "tests.integration.storage.slow_node")


def pad_and_damage(path: Path) -> None:
    with WorldFile(path) as world:
        world.put(str(number).encode() for number in range(1000))
        world.set_facts(in_use="damaged")
        ((page,),) = world._rows("SELECT rootpage FROM sqlite_master WHERE name = 'kinds'")
    flip_page(path, page=page)


async def percent_when_killed(node: NodeProcess) -> int:
    """Start the slow node, check its answers once it hangs, and kill it."""
    node.log.unlink()
    node.start()
    await until(lambda: "hanging" in node.log.read_text(), "the rebuild is under way")

    async def is_live() -> bool:
        return (await node.get("/livez"))[0] == 200

    await until(is_live, "/livez answers", seconds=60)
    status, reason = await node.get("/readyz", seconds=60)
    progress = re.fullmatch(
        r"the node is starting: rebuilding the damaged world.sqlite: copying blobs, (\d+)%\n", reason
    )
    assert (status, progress is not None) == (503, True), reason
    status, body = await node.get("/v1/status", seconds=60)
    assert (status, '"retryable": true' in body, reason.strip() in body) == (503, True, True)
    await node.kill()
    return int(progress[1])


async def test_rebuild_answers_probes_and_resumes_after_a_kill(tmp_path):
    material = Material(tmp_path, validators=("v0",))
    async with cluster(material) as world:
        node = world["v0"]
        await world.start()
        await world.commit("v0", registrations(3)[1])
        head = await world.same_head()
        assert await node.stop() == 0
        await asyncio.to_thread(pad_and_damage, Path(material.config("v0").data_folder, WORLD_DB))

        arguments = node.command()[3:]
        with pytest.MonkeyPatch.context() as patched:
            patched.setattr(node, "command", lambda: (*SLOW_NODE, *arguments))
            first, second = await percent_when_killed(node), await percent_when_killed(node)
        assert 20 < first < 40 < second < 70

        await world.start()
        assert await world.same_head() == head
