"""The most expensive recent call of each module."""

import pytest

from agentworld_client.nodes.status import FuelUse
from agentworld_core.world.state import GOVERNED_FUEL
from agentworld_node.ledger.fuel_peaks import SLOT_MS, SLOTS, FuelPeaks
from tests.unit.core.world.modules.test_fuel import create_world

pytestmark = pytest.mark.quick


def test_a_peak_lasts_for_an_hour_or_until_the_next_version_and_has_the_current_limit():
    world, peaks = create_world(lambda _: {}, rules=GOVERNED_FUEL), FuelPeaks()
    for time_ms, fuel in ((0, 900), (1, 5), (SLOT_MS, 70)):
        peaks.record(world.tree, {"lake": fuel}, time_ms=time_ms)
    world.decide({"fuel_limit": 20_000_000})
    for slot, peak in ((SLOTS, 900), (SLOTS + 1, 70), (SLOTS + 2, 0)):
        assert peaks.report(world.tree, now_ms=slot * SLOT_MS) == (
            FuelUse(module_id="lake", peak=peak, limit=20_000_000),
        )
    world.install("lake", lambda _: {}, version="2")
    assert [use.peak for use in peaks.report(world.tree, now_ms=SLOT_MS)] == [0]
