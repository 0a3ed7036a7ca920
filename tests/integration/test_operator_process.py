"""The operator process against a fake API server: recovery from errors, shutdown, and leader failover."""

import asyncio
import functools
import itertools
import signal

import pytest
from aiohttp.test_utils import TestServer

from agentworld_control.operator_lease import LEASE
from agentworld_operator.cache.references import REFERENCED_KINDS
from agentworld_operator.kube import CHILD_KINDS, OWN_KINDS
from tests import waiting
from tests.bench import release_peer
from tests.kube_server import KubeServer, NodeServer, network, operator
from tests.unit.core.manifests.samples import manifest
from tests.unit.operator.fake_kube import FakeKube
from tests.unit.operator.fake_nodes import FakeNodes

PATIENCE = 90
"""Timeout in seconds. Only a hang reaches it, even where a process needs a minute to start."""
eventually = functools.partial(waiting.eventually, seconds=PATIENCE)

WATCHED = (*OWN_KINDS, *CHILD_KINDS, *REFERENCED_KINDS, "the operator's Lease")


async def test_operator_resumes_its_watches_after_api_server_errors(tmp_path):
    api = KubeServer(FakeKube())
    async with TestServer(api.app()) as server, operator(str(server.make_url("")), tmp_path) as process:
        await eventually(lambda: api.watches == len(OWN_KINDS), what="the watches of an empty cluster")
        api.kube.put(manifest("World", "aurora", {"paused": True}))
        await eventually(lambda: api.watches == len(WATCHED), what="all watches")
        for status in (401, 500):
            api.refused = 0
            api.fail_with(status)
            await eventually(lambda: not api.watches and api.refused > 5, what=f"the status {status} being noticed")
            api.recover()
            await eventually(lambda: api.watches == len(WATCHED), what=f"all watches after the status {status}")
        assert process.returncode is None
        process.send_signal(signal.SIGTERM)
        assert await asyncio.wait_for(process.wait(), PATIENCE) == 0


async def test_operator_exits_on_sigterm_before_resource_discovery_succeeds(tmp_path):
    api = KubeServer(FakeKube())
    api.fail_with(404)
    async with TestServer(api.app()) as server, operator(str(server.make_url("")), tmp_path) as process:
        await eventually(lambda: api.refused > 0, what="the first request")
        process.send_signal(signal.SIGTERM)
        assert await asyncio.wait_for(process.wait(), PATIENCE) == 0


async def test_standby_takes_over_from_a_frozen_leader_which_writes_nothing_on_waking(tmp_path):
    kube = FakeKube()
    api, nodes = KubeServer(kube), NodeServer([FakeNodes(kube, network=network())])
    written: list[tuple[str, str]] = []

    def phase() -> str:
        return str((kube.read("World", "aurora").get("status") or {}).get("phase"))

    def raise_generation(generation: int) -> None:
        kube.merge("MembershipKey", "aurora-0", {"spec": {"generation": generation}})

    def is_active(generation: int) -> bool:
        rows = kube.read("MembershipKey", "aurora-0")["status"]["keys"]
        return any(row["generation"] == generation and row["state"] == "Active" for row in rows)

    kube.put(manifest("World", "aurora", {"validators": {"replicas": 1}}))
    async with TestServer(api.app()) as server, nodes.running():
        url = str(server.make_url(""))
        async with operator(url, tmp_path, name="aw-1-one") as one:
            await eventually(lambda: phase() == "Ready", what="the world")
            async with operator(url, tmp_path, name="aw-1-two") as two:
                await eventually(lambda: api.watches == 2 * len(WATCHED), what="the one that stands by")

                def freeze(who: str, what: str) -> None:
                    written.append((who, what))
                    if not what.startswith("Lease") and one.returncode is None and not frozen.is_set():
                        assert who == "aw-1-one"
                        one.send_signal(signal.SIGSTOP)
                        frozen.set()

                frozen = asyncio.Event()
                api.on_write = freeze
                raise_generation(2)
                await frozen.wait()
                await eventually(lambda: is_active(2), what="the work of the other one")
                before = len(written)
                one.send_signal(signal.SIGCONT)
                raise_generation(3)
                await eventually(lambda: is_active(3), what="more of its work")
                assert {who for who, _ in written[before:]} == {"aw-1-two"}
                two.send_signal(signal.SIGTERM)
                assert await asyncio.wait_for(two.wait(), PATIENCE) == 0
                raise_generation(4)
                await eventually(lambda: is_active(4), what="the first one leading again")


@pytest.mark.long  # the test of the standby covers a change of the leader
async def test_the_last_release_and_this_operator_take_turns_in_an_upgrade_and_a_rollback(tmp_path):
    try:
        release = release_peer.prepare_operator()
    except FileNotFoundError as error:
        pytest.skip(str(error))
    old_code = {"PYTHONPATH": f"{release}/node:{release}/operator"}
    api, writers = KubeServer(FakeKube()), []
    api.on_write = lambda who, what: None if what.startswith("Lease") else writers.append(who)
    api.kube.put(manifest("World", "aurora", {"paused": True}))

    async def edit_and_wait(replicas: int) -> None:
        generation = api.kube.merge("World", "aurora", {"spec": {"validators": {"replicas": replicas}}})["metadata"][
            "generation"
        ]
        await eventually(
            lambda: api.kube.read("World", "aurora").get("status", {}).get("observedGeneration") == generation
        )

    def holder() -> str:
        return api.kube.read("Lease", LEASE)["spec"]["holderIdentity"]

    async with TestServer(api.app()) as server:
        url = str(server.make_url(""))
        async with operator(url, tmp_path, name="aw-1-old", **old_code) as old:
            await edit_and_wait(1)
            async with operator(url, tmp_path, name="aw-2-new"):
                await eventually(lambda: "acquired the Lease" in (tmp_path / "aw-2-new.log").read_text())
                await edit_and_wait(2)
                old.send_signal(signal.SIGTERM)
                assert await asyncio.wait_for(old.wait(), PATIENCE) == 0
                await edit_and_wait(3)
                async with operator(url, tmp_path, name="aw-1-back", **old_code):
                    await eventually(lambda: holder().endswith("back"), what="the takeover of the quiet namespace")
                    await edit_and_wait(4)
    assert [who for who, _ in itertools.groupby(writers)] == ["aw-1-old", "aw-2-new", "aw-1-back"]
