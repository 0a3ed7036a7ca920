"""The checks that both control planes apply around a deployment step."""

import asyncio

import pytest

from agentworld_control.proposals.step import find_suspension, run_step
from agentworld_core.manifests.resources import parse_manifest
from tests.unit.core.manifests.samples import manifest


@pytest.mark.parametrize(("field", "reason"), [("paused", "Paused"), ("hibernated", "Hibernated")])
def test_a_suspended_world_blocks_its_modules_and_names_the_field(field, reason):
    assert find_suspension(parse_manifest(manifest("World", "aurora", {}))) is None
    blocked = find_suspension(parse_manifest(manifest("World", "aurora", {field: True})))
    assert (blocked.reason, blocked.stalled) == (reason, False)
    assert f"spec.{field}" in blocked.message


async def test_a_step_that_never_commits_is_cancelled():
    never = asyncio.get_running_loop().create_future()
    blocked = await run_step(never, parse_manifest(manifest("World", "aurora", {})))
    assert (blocked.reason, blocked.stalled, never.cancelled()) == ("WorldNotReady", False, True)
