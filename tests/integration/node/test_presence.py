"""Node processes notice that a frozen or killed member is out of sync, and relay governance drafts."""

from __future__ import annotations

import dataclasses
import signal
from pathlib import Path

from agentworld_client.nodes.status import NodeStatus
from tests.integration.node.cluster_of_nodes import cluster
from tests.unit.node.material import PARAMETERS, Material, registrations, revocation
from tests.waiting import until


async def test_node_tracks_which_members_are_in_sync_and_receives_drafts(tmp_path: Path) -> None:
    async with cluster(Material(tmp_path, parameters=dataclasses.replace(PARAMETERS, leaseless=True))) as world:

        async def sees(*names: str) -> None:
            async def look() -> bool:
                members = NodeStatus.from_json(await world["v0"].status()).members
                return tuple(member.node_id for member in members if member.in_step) == names

            await until(look, f"v0 sees {names} in step")

        await world.start()
        await sees("v1", "v2", "v3")
        async with world["v1"].client() as one, world["v0"].client() as other:
            draft = revocation("a" * 32)

            async def arrived() -> list[object] | None:
                await one.offer_draft(draft)  # resend it on every poll, as the control plane does
                return await other.drafts() or None

            assert await until(arrived, "the draft arrives") == [draft]
        await world.commit("v0", registrations(1)[1])
        world["v1"].signal(signal.SIGSTOP)
        try:
            await sees("v2", "v3")
        finally:
            world["v1"].signal(signal.SIGCONT)
        await world["v2"].kill()
        await sees("v1", "v3")
