"""A node refuses the earlier tokens of a revoked or banned player."""

import dataclasses

import aiohttp
import pytest

from agentworld_client.access.credentials import Credentials
from agentworld_client.nodes.status import NodeStatus
from agentworld_control.token_revocations import update_revocations
from agentworld_core.access import ROLE_LIMIT_HEADER, AccessPolicy
from agentworld_core.errors import Unauthenticated
from agentworld_core.player_claims import PlayerGrant
from agentworld_core.token_revocations import NO_REVOCATIONS
from agentworld_node.revoked_tokens import check_not_revoked
from tests.unit.client.governing import assign_key
from tests.unit.node.api.routes import TEAM, TICKET_KEY, WITH_TICKETS, TurnedAway, open_gate, ticket
from tests.unit.node.material import WORLD, now_ms

pytestmark = pytest.mark.quick


HOUR_MS = 3_600_000


@pytest.fixture
async def gate(alone):
    async with open_gate(alone, "socket") as gate:
        await gate.start(players=WITH_TICKETS)
        yield gate


async def test_a_revocation_separates_tickets_whatever_their_clocks_say(gate):
    leaked = ticket("ada", issued_at_ms=now_ms() + HOUR_MS)
    thief = await gate.open(leaked)
    record = NO_REVOCATIONS.revoke(["ada"], now_ms=now_ms())
    gate.apply(revocations=record)
    with pytest.raises(TurnedAway, match="401"):
        await gate.open(leaked)
    with pytest.raises(TurnedAway, match="1008"):
        await thief.receive()
    await gate.open(ticket("bob"))
    await gate.open(TICKET_KEY.issue(WORLD, "ada", now_ms=now_ms() - HOUR_MS, serial=record.serial))


@pytest.mark.slow
async def test_a_ban_that_is_lifted_while_the_control_plane_is_down_revives_no_ticket(gate):
    await gate.ban("ada")
    await gate.ban("eve")
    async with gate.running.client(credentials=Credentials(token=TEAM)) as client:
        await assign_key(client, "ada", bytes.fromhex(TICKET_KEY.public_key))
        status = NodeStatus.from_json(await client.status())
    with pytest.raises(TurnedAway, match="403"):
        await gate.open(ticket("ada"))

    record = update_revocations(b"", None, statuses=[status], now_ms=now_ms())
    gate.apply(revocations=record)
    with pytest.raises(TurnedAway, match="401"):
        await gate.open(ticket("ada"))
    with pytest.raises(TurnedAway, match="403"):  # an agent that is still banned is told so
        await gate.open(ticket("eve"))
    await gate.open(TICKET_KEY.issue(WORLD, "ada", now_ms=now_ms(), serial=record.serial))


async def test_a_client_without_a_token_is_told_of_the_token_file_if_there_is_an_issuer(gate):
    issuer = {"issuer": gate.running.url, "audience": WORLD, "claims": {"sub": "*"}, "issuer_keys": '{"keys": []}'}
    for players in (WITH_TICKETS, dataclasses.replace(WITH_TICKETS, **issuer)):
        gate.apply(players=players)
        for headers in ({}, {"Authorization": f"Bearer {TEAM}", ROLE_LIMIT_HEADER: "Player"}):
            async with aiohttp.request("GET", f"{gate.running.url}/v1/player/world", headers=headers) as response:
                error = (await response.json())["error"]
            assert error["reason"] == "missing_token"
            assert ("AGENTWORLD_TOKEN_FILE" in error["remedy"]) == bool(players.issuer)


def test_the_token_of_an_issuer_must_show_that_it_is_newer():
    policy = AccessPolicy(internal_key="ab" * 32, revocations=NO_REVOCATIONS.revoke(["ada"], now_ms=1500))

    def check(agent_id, issued_at_ms):
        times = {"not_before_ms": 0, "expires_at_ms": HOUR_MS, "issued_at_ms": issued_at_ms}
        grant = PlayerGrant(agent_id=agent_id, is_ticket=False, **times)
        check_not_revoked(policy, grant, is_agent_banned=lambda _agent_id: False, now_ms=1600)

    check("ada", 2000)
    check("bob", 0)
    check("bob", HOUR_MS)
    for issued_at_ms, problem in ((1000, "is revoked"), (0, "needs the claim iat"), (HOUR_MS, "in the future")):
        with pytest.raises(Unauthenticated, match=problem):
            check("ada", issued_at_ms)
