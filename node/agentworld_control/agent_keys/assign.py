"""Bring the AgentKeys of a world into effect: propose, dry-run, approve and apply.

Like the deployment of a module, this is level-based. Each round reads the ledger, plans and submits actions. A call can
be cancelled at any point, and the next call continues. A call that has nothing to do writes nothing.
"""

from __future__ import annotations

from collections.abc import Sequence

from agentworld_client.gateway import GatewayClient
from agentworld_client.governance.client import read_record
from agentworld_control import conditions as reasons
from agentworld_control.agent_keys.ledger import AgentView, read_agent
from agentworld_control.agent_keys.plan import HELPER_PREFIX, KeyChange, Plan, classify, plan_assignments
from agentworld_control.agent_keys.requests import Request
from agentworld_control.proposals.ledger import GovernanceView, read_base, read_governance
from agentworld_control.proposals.status import Blocked
from agentworld_control.proposals.submit import Submitter
from agentworld_core.bounded_dict import BoundedDict
from agentworld_core.errors import Busy
from agentworld_core.manifests.resources import World
from agentworld_core.signing import Ed25519Signer
from agentworld_core.world.modules.state_records import ProposalRecord
from agentworld_core.world.state import AGENT_KEYS, RulesRecord

MAX_ROUNDS = 12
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
        reader = _Reader(client)
        plan: Plan | None = None
        attempts: list[str] = []
        for _ in range(MAX_ROUNDS):
            view = await read_governance(client)
            states = await reader.read(requests, view)
            if states is None:
                continue
            plan = plan_assignments(states, view, helpers=submitter.helpers, refusals=self._refusals)
            requests = [change.request for change in plan.changes.values()]
            # The same plan comes up again if the node that answered has not yet seen the block with these actions.
            if not plan.actions or plan.attempt in attempts:
                break
            attempts.append(plan.attempt)
            if refusal := await submitter.submit(plan.actions, world_id=view.world_id):
                self._refusals[plan.attempt] = str(refusal)
        if plan is None:
            raise Busy("other proposals kept interrupting the change of keys", remedy="try again later")
        return plan


class _Reader:
    """Reads the states of requests. An agent is read again only after a proposal has been applied."""

    def __init__(self, client: GatewayClient):
        self._client = client
        self._base = ""
        self._agents: dict[str, AgentView] = {}

    async def read(self, requests: Sequence[Request], view: GovernanceView) -> list[KeyChange] | None:
        """Return the state of each request, or None if a proposal was applied after ``view`` was read."""
        client = self._client
        if view.base != self._base:
            self._agents = {request.agent_id: await read_agent(client, request.agent_id) for request in requests}
            self._base = view.base
        numbers = {request.proposal for request in requests if request.proposal}
        followed = {number: await read_record(client, ProposalRecord, number) for number in numbers}
        states = [
            classify(request, self._agents[request.agent_id], followed=followed.get(request.proposal))
            for request in requests
        ]
        return states if await read_base(client) == view.base else None


def _waiting_for_upgrade(world: World, version: int) -> Blocked:
    problem = f"World {world.name} has protocol version {version}, in which the key of an agent cannot be changed"
    if (world.spec.governance.rules or 0) >= AGENT_KEYS:
        return Blocked(reasons.WORLD_NOT_READY, f"{problem}. Waiting for its upgrade; see its conditions")
    remedy = f"To upgrade it, set spec.governance.rules of the World to {AGENT_KEYS}"
    return Blocked(reasons.PROTOCOL_TOO_OLD, f"{problem}. {remedy}", stalled=True)
