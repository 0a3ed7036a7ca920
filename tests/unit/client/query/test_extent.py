"""A gateway that lacks the latest blocks is never read as if it had the whole history."""

import asyncio

import pytest

from agentworld_client.errors import GatewayError
from agentworld_client.gateway import GatewayClient
from agentworld_client.query.extent import End, find_end
from agentworld_core.errors import NotAvailable, NotFound

pytestmark = pytest.mark.quick


class Gateway(GatewayClient):
    """A gateway with one event in each block, which gains ``rate`` blocks a second until it has ``known``."""

    def __init__(self, height, *, known, rate=0, sync=None):
        super().__init__("http://127.0.0.1:1")
        self.start, self.known, self.rate, self.sync = height, known, rate, {"behind": False} if sync is None else sync
        self.started_at = asyncio.get_running_loop().time()
        self.listing_lag = 0

    def height(self):
        return min(self.known, self.start + int(self.rate * (asyncio.get_running_loop().time() - self.started_at)))

    async def _json(self, path, **_):
        if self.is_player and path != "/v1/player/world":
            raise GatewayError({"reason": "player_role"}, status=403)
        if path == "/v1/player/world":
            return {"height": self.height(), "behind": self.height() < self.known, "description": {}, "now_ms": 0}
        if path == "/v1/status":
            return {"head": {"height": self.height()}, "sync": {"network_height": self.known, **self.sync}}
        start, last = (int(part.partition("=")[2]) for part in path.split("&")[:2])
        latest = self.height() - self.listing_lag
        self.listing_lag = max(0, self.listing_lag - self.rate)
        return {"blocks": [*map(block, range(start, min(last, latest) + 1))], "next": None, "height": latest}


def block(height):
    event = {"event_id": height, "tick": height, "kind": "agent.moved", "payload": {}, "caused_by": ""}
    return {"height": height, "timestamp_ms": height, "events": [event]}


async def test_a_table_waits_for_a_gateway_that_is_catching_up():
    assert len(await Gateway(5, known=500, rate=2).table()) == 500


async def test_a_player_waits_too():
    gateway = Gateway(5, known=50, rate=2)
    gateway.is_player = True
    assert await find_end(gateway) == End(50)


@pytest.mark.parametrize(("known", "sync"), [(9, None), (5, {"behind": True, "reason": "no peer"})])
async def test_a_gateway_that_stays_behind_answers_only_for_its_own_blocks(known, sync):
    gateway = Gateway(5, known=known, sync=sync)
    for to in (None, 6):
        with pytest.raises(NotAvailable, match=r"blocks after height 5 may be missing.*pass to=5"):
            await gateway.table(to=to)
    assert len(await gateway.table(to=5)) == 5


async def test_a_status_that_does_not_say_whether_the_gateway_is_behind_is_refused():
    with pytest.raises(GatewayError, match=r"sync\.behind"):
        await find_end(Gateway(5, known=5, sync={"state": "in_sync"}))


async def test_a_gateway_that_lacks_only_old_blocks_has_the_end():
    assert await find_end(Gateway(5, known=5, sync={"state": "lagging", "behind": False})) == End(5)


async def test_a_range_beyond_a_current_gateway_is_refused():
    with pytest.raises(NotAvailable, match=r"has not reached height 1000.*pass to=5"):
        await Gateway(5, known=5).table(to=1000)


async def test_a_page_from_a_gateway_further_behind_does_not_end_the_table():
    gateway = Gateway(20, known=20, rate=1)
    gateway.listing_lag = 10
    assert [row["height"] for row in await gateway.table()] == [*range(1, 21)]
    gateway.listing_lag, gateway.rate = 10, 0
    with pytest.raises(NotFound, match="heights 11 to 20 were not read"):
        await gateway.table()
