"""A control plane that has lost a build does not replace the rules with the build of its own release."""

from typing import Any
from unittest import mock

from agentworld_client.gateway import GatewayClient
from agentworld_control.modules.build import BuiltModule
from agentworld_control.modules.plan import Deployment
from agentworld_control.proposals.status import Blocked
from tests.compat.conftest import RELEASE_3
from tests.compat.test_module_builds import Released
from tests.unit.control.test_module_deployment import (
    FIRST,
    SECOND,
    ControlPlane,
    World,
    counter,
    plane,
    status_of,
    true_conditions,
    world,
)

__all__ = ["plane", "world"]

REVISION = "5" * 64


async def step(plane: ControlPlane, module: BuiltModule, **options: Any) -> tuple[Deployment, list[bytes]]:
    """Deploy a module. Return the state, and the code of the builds that were recovered in its place."""
    recovered = []

    async def save_build(build: BuiltModule) -> None:
        recovered.append(build.code)

    return await plane.step(module, **{"revision": REVISION, "save_build": save_build, **options}), recovered


async def test_the_checkpoint_or_the_status_identifies_the_build(world, plane):
    await step(plane, FIRST, revision=f"{REVISION}old")
    for caller, options in (
        (plane, {"revision": f"{REVISION}old"}),
        (plane, {}),
        (ControlPlane(world), {"known_version": "1.0.0"}),
    ):
        state, recovered = await step(caller, SECOND, **options)
        assert (state.reason, state.version, recovered) == ("Active", "1.0.0", [FIRST.code])
    state, recovered = await step(plane, SECOND, revision=f"{REVISION}new", known_version="1.0.0")
    assert (state.reason, state.version, recovered) == ("Active", "1.0.1", [])


async def test_code_that_equals_the_new_build_is_not_downloaded(world, plane):
    await step(plane, FIRST)
    with mock.patch.object(GatewayClient, "blob", autospec=True, side_effect=GatewayClient.blob) as download:
        state, recovered = await step(ControlPlane(world), FIRST)
    assert (state.reason, recovered, download.call_count) == ("Active", [], 0)


async def test_a_lost_build_does_not_overwrite_drift(world, plane):
    await step(plane, FIRST)
    await ControlPlane(world).step(counter(3))
    state, recovered = await step(plane, SECOND)
    assert (state.reason, recovered) == ("Drifted", [FIRST.code])


async def test_a_released_module_of_the_genesis_stays_until_its_rebuild_is_requested(tmp_path):
    released = Released.read(RELEASE_3 / "protected.tar.xz", "auction")
    world, rebuilt = World(tmp_path, [released.module]), released.rebuild()
    await world.start()
    try:
        plane = ControlPlane(world)
        state, recovered = await step(plane, rebuilt, revision=f"{REVISION}old")
        assert (state.built_by, recovered, await world.proposals()) == ("0.2.0", [released.module.code], [])
        assert true_conditions(state) == ["Ready", "SecurityFixMissing"]
        blocked = status_of(Blocked("BuildFailed", "broken"), status_of(state))
        assert (blocked["builtBy"], blocked["conditions"][-1]["type"]) == ("0.2.0", "SecurityFixMissing")

        state, _ = await step(plane, rebuilt, revision=f"{REVISION}new", manual=True)
        assert (state.reason, state.built_by) == ("ApprovalPending", "0.2.0")
        state, _ = await step(plane, rebuilt, revision=f"{REVISION}new")
        assert (state.built_by, true_conditions(state)) == (rebuilt.built_by, ["Ready"])

        state, recovered = await step(ControlPlane(world), released.rebuild(b"OTHER = 1\n"), manual=True)
        assert (state.reason, recovered) == ("ApprovalPending", [])
    finally:
        await world.stop()
