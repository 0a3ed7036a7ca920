"""Bring the AgentKeys of a world into effect: propose, dry-run, approve and apply.

Like the deployment of a module, this is level-based. Each round reads the ledger, plans and submits actions. A call can
be cancelled at any point, and the next call continues. A call that has nothing to do writes nothing.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import replace

from agentworld_client.gateway import GatewayClient
from agentworld_client.governance.client import read_record
from agentworld_control import conditions as reasons
from agentworld_control.agent_keys.backlog import Backlog
from agentworld_control.agent_keys.ledger import read_agents
from agentworld_control.agent_keys.plan import HELPER_PREFIX, KeyChange, Plan, classify, plan_assignments
from agentworld_control.agent_keys.records import read_records
from agentworld_control.agent_keys.requests import Request
from agentworld_control.proposals.ledger import GovernanceView, read_base, read_governance
from agentworld_control.proposals.status import Blocked
from agentworld_control.proposals.submit import Submitter
from agentworld_core.bounded_dict import BoundedDict
from agentworld_core.errors import Busy
from agentworld_core.hashing import content_id
from agentworld_core.manifests.resources import World
from agentworld_core.signing import Ed25519Signer
from agentworld_core.world.modules.key_assignments import MAX_ASSIGNMENTS
from agentworld_core.world.modules.state_records import ProposalRecord
from agentworld_core.world.state import AGENT_KEYS, RulesRecord

BASE_ROUNDS = 12
"""The rounds that every call may take. It gets two more for each full proposal, until ``TURN_SECONDS`` have passed."""
TURN_SECONDS = 10.0
"""The time after which a busy call returns, so that its caller reports the progress and brings in a new ban."""
_MAX_REFUSALS = 64


class KeyAssigner:
    """Makes the changes of one world. It remembers refused actions, because each attempt takes room in a block."""

    def __init__(self) -> None:
        self._refusals: BoundedDict[str, str] = BoundedDict(max_size=_MAX_REFUSALS)

    async def assign(
        self, client: GatewayClient, requests: Sequence[Request], *, signers: Sequence[Ed25519Signer], world: World
    ) -> Plan | Blocked:
        """Make the changes as far as ``signers`` can, and withdraw our signatures from all other changes of keys.

        Return the last plan, which has actions only if the next call should follow soon. Errors of the gateway are
        raised, and refusals are part of the result.
        """
        version = (await read_record(client, RulesRecord) or RulesRecord()).number
        if version < AGENT_KEYS:
            return _waiting_for_upgrade(world, version) if requests else Plan({})
        submitter = Submitter(client, signers, prefix=HELPER_PREFIX)
        backlog = Backlog(requests)
        revision = content_id(" ".join(request.revision for request in requests).encode())

        async def make_plan(view: GovernanceView, *, is_complete: bool) -> Plan | None:
            states = await _read_states(client, backlog.select(view, is_complete=is_complete), view)
            if states is None:
                return None
            made = plan_assignments(states, view, helpers=submitter.helpers, refusals=self._refusals, revision=revision)
            backlog.update(made)
            return made

        clock = asyncio.get_running_loop().time
        turn_ends_at = clock() + TURN_SECONDS
        plan: Plan | None = None
        attempts: set[str] = set()
        for number in range(BASE_ROUNDS + 2 * (len(requests) // MAX_ASSIGNMENTS)):
            if number >= BASE_ROUNDS and clock() > turn_ends_at:
                break
            view = await read_governance(client)
            latest = await make_plan(view, is_complete=plan is None)
            if latest is not None and not latest.actions and not backlog.is_covered_by(latest):
                latest = await make_plan(view, is_complete=True)
            if latest is None:
                continue
            plan = latest
            # The same plan comes up again if the node that answered has not yet seen the block with these actions.
            if not plan.actions or plan.attempt in attempts:
                break
            attempts.add(plan.attempt)
            if refusal := await submitter.submit(plan.actions, world_id=view.world_id):
                self._refusals[plan.attempt] = str(refusal)
        if plan is None:
            raise Busy("other proposals kept interrupting the change of keys", remedy="try again later")
        return replace(plan, changes=backlog.changes)


async def _read_states(
    client: GatewayClient, requests: Sequence[Request], view: GovernanceView
) -> list[KeyChange] | None:
    """Return the state of each request, or None if a proposal was applied after ``view`` was read."""
    agents = await read_agents(client, [request.agent_id for request in requests])
    followed = await read_records(client, ProposalRecord, {item.proposal for item in requests if item.proposal})
    if await read_base(client) != view.base:
        return None
    return [classify(item, agents[item.agent_id], followed=followed.get(item.proposal)) for item in requests]


def _waiting_for_upgrade(world: World, version: int) -> Blocked:
    problem = f"World {world.name} has protocol version {version}, in which the key of an agent cannot be changed"
    if (world.spec.governance.rules or 0) >= AGENT_KEYS:
        return Blocked(reasons.WORLD_NOT_READY, f"{problem}. Waiting for its upgrade; see its conditions")
    remedy = f"To upgrade it, set spec.governance.rules of the World to {AGENT_KEYS}"
    return Blocked(reasons.PROTOCOL_TOO_OLD, f"{problem}. {remedy}", stalled=True)
