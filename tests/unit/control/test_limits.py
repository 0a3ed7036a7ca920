"""The limits that a World declares, against a real node."""

from typing import Any

from agentworld_client.governance.world_limits import FUEL, STATE
from agentworld_control.limits.apply import apply_limits
from agentworld_control.limits.status import LimitsStatus, parse_status
from agentworld_control.proposals.status import Blocked
from agentworld_core.manifests.resources import parse_manifest
from tests.unit.control.test_module_deployment import World, world
from tests.unit.core.manifests.samples import manifest
from tests.unit.node.material import signer

__all__ = ["world"]


MORE = 20_000_000


class ControlPlane:
    """A control plane that keeps nothing but its checkpoint between two steps."""

    def __init__(self, ledger: World, *keys: str):
        self.ledger, self.signers, self.status = ledger, [*map(signer, keys)], LimitsStatus()

    async def apply(self, reapply: str = "", **governance: int) -> str:
        """Return the reason and message after one step, and check that another step writes nothing."""
        document = manifest("World", "aurora", {"governance": governance})
        document["metadata"]["annotations"] = {"agentworld.dev/reapply": reapply}
        declared: Any = parse_manifest(document)
        results = []
        for _ in range(2):
            last = parse_status({"limitsCheckpoint": self.status.checkpoint})
            self.status = await apply_limits(self.ledger.client, last, world=declared, signers=self.signers)
            results.append((self.status, self.ledger.node.height))
        assert results[0] == results[1]
        return (
            "" if self.status.condition is None else f"{self.status.condition.reason} {self.status.condition.message}"
        )


async def test_a_limit_that_a_later_proposal_has_set_is_kept_until_it_is_reapplied(world):
    plane = ControlPlane(world, "gov")
    assert "AsExpected" in await plane.apply(fuelLimit=MORE, maxStateBytes=2**20)
    assert plane.status.after(Blocked("WorldNotReady", "")) == plane.status
    await world.enact(STATE.build_changes(2**21))
    assert "Drifted spec.governance.maxStateBytes" in await plane.apply(fuelLimit=2 * MORE, maxStateBytes=2**20)
    assert [await limit.read(world.client) for limit in (FUEL, STATE)] == [2 * MORE, 2**21]
    assert "AsExpected" in await plane.apply("again", maxStateBytes=2**20)
    assert (await plane.apply(), plane.status.checkpoint) == ("", None)
    assert [await limit.read(world.client) for limit in (FUEL, STATE)] == [2 * MORE, 2**20]


async def test_a_full_world_can_raise_its_limit(world):
    for name in "abcde":
        await world.act("gov", "object.create", object_id=name, data="x" * 16_000)
    await world.enact(STATE.build_changes(2**16))
    assert "AsExpected" in await ControlPlane(world, "gov").apply(maxStateBytes=2**20)


async def test_a_proposal_waits_for_other_keys_and_can_be_rejected_or_withdrawn(world):
    await world.set_governance("gov", "other", threshold=2)
    ours, theirs = ControlPlane(world, "gov"), ControlPlane(world, "other")
    assert f"agentworld proposal fuel-limit {MORE} --key" in await ControlPlane(world).apply(fuelLimit=MORE)
    assert "agentworld proposal approve 1 --key" in await ours.apply(fuelLimit=MORE)
    await (await world.person("other")).reject(1, "too much")
    assert "ProposalRejected" in await ours.apply(fuelLimit=MORE)
    assert "SignaturesMissing" in await ours.apply(fuelLimit=MORE - 1)
    await ours.apply()
    assert await world.proposals() == ["rejected", "rejected"]

    states = [await plane.apply(fuelLimit=MORE, maxStateBytes=2**20) for plane in (ours, theirs, ours, theirs)]
    assert [state.split()[0] for state in states] == ["SignaturesMissing"] * 2 + ["AsExpected"] * 2
    assert set(await world.proposals()) == {"rejected", "applied"}


async def test_an_older_world_changes_only_its_state_limit(tmp_path):
    old = World(tmp_path, [], rules=6)
    await old.start()
    try:
        plane = ControlPlane(old, "gov")
        assert "set spec.governance.rules to 7" in await plane.apply(fuelLimit=MORE, maxStateBytes=2**20)
        assert await STATE.read(old.client) == 2**20
        assert "Waiting for its upgrade" in await plane.apply(fuelLimit=MORE, rules=7)
    finally:
        await old.stop()
