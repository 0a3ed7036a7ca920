"""A simulated agent whose key keeps changing, while a thief uses the outgoing key and replays earlier actions."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from agentworld_core.world.agent_keys import AGENT_REKEY, read_registration, rekey_payload
from tests.simulation.nodes.clients import Client, HastyClient
from tests.unit.node.material import WORLD

if TYPE_CHECKING:
    from agentworld_core.messages import ActionEnvelope
    from tests.simulation.nodes.world import World

AGENT = "k0"
# These limits bound the work in seeds with few faults, in which blocks follow quickly.
MAX_CHANGES = 6
MAX_THEFTS_PER_PROPOSAL = 20


class KeyChanges:
    """Replaces the agent's key by its own action or by a proposal, and sometimes bans the agent in between."""

    def __init__(self, world: World):
        self.world = world
        self.rng = world.rng("agent keys")
        self._proposers = world.proposers
        self._thief = HastyClient(world, "thief")
        self._holder = Client(world, AGENT)
        self._holders = [self._holder]
        self._signed: list[ActionEnvelope] = []

    async def run(self) -> None:
        """Change the key until the chaos phase ends. Each new key must be able to act."""
        await asyncio.gather(self._proposers.register(), self._holder.act("agent.register", {"position": [0, 0]}))
        for _ in range(MAX_CHANGES):
            if self.world.calm:
                return
            await self.rng.choice((self._replace_own_key, self._assign_key, self._ban))()
            self._signed.append(await self._holder.act("agent.move", {"to": [1, 1]}))
            for action in self.rng.sample(self._signed, min(3, len(self._signed))):
                await self._thief.submit_once(action)

    def _create_holder(self) -> Client:
        self._holders.append(Client(self.world, AGENT, key=f"{AGENT}-{len(self._holders)}"))
        return self._holders[-1]

    async def _replace_own_key(self) -> None:
        old, new = self._holder.agent, self._create_holder()
        payload = rekey_payload(WORLD, AGENT, old_public_key=old.signer.public_key, new_signer=new.agent.signer)
        # The thief's action may overtake the change and use up its nonce, so each attempt is signed again.
        while not self._is_current(new):
            self._signed.append(old.act(AGENT_REKEY, payload))
            await self._thief.submit_once(self._signed[-1])
            await self._steal()
            await asyncio.sleep(self.rng.uniform(0.05, 0.5))
        self._holder = new
        self.world.reach("agent replaced its key")

    async def _assign_key(self) -> None:
        is_earlier = self.rng.random() < 0.5
        new = self.rng.choice(self._holders) if is_earlier else self._create_holder()
        await self._enact(new.agent.signer.public_key)
        self._holder = new
        self.world.reach("earlier key assigned" if is_earlier else "new key assigned")

    async def _ban(self) -> None:
        await self._holder.act("object.create", {"object_id": f"thing-{len(self._signed)}", "data": 0})
        await self._enact(None)
        await self._assign_key()
        await self._holder.act("agent.register", {"position": [0, 0]})
        self.world.reach("agent banned")

    async def _enact(self, public_key: bytes | None) -> None:
        """Apply a proposal for the agent's key, while the thief keeps acting."""
        enacting = asyncio.create_task(self._proposers.enact({"agent_keys": {AGENT: public_key}}))
        for _ in range(MAX_THEFTS_PER_PROPOSAL):
            await self._steal()
            await asyncio.wait([enacting], timeout=self.rng.uniform(0.01, 0.2))
            if enacting.done():
                break
        await enacting

    async def _steal(self) -> None:
        self._signed.append(self._holder.agent.act("agent.move", {"to": [9, 9]}))
        await self._thief.submit_once(self._signed[-1])

    def _is_current(self, holder: Client) -> bool:
        """Return whether any node has committed this holder's key."""
        trees = [machine.node.ledger.chain.tree for machine in self.world.machines.values() if machine.node is not None]
        records = [read_registration(tree, AGENT) for tree in trees]
        return any(record is not None and record.public_key == holder.agent.signer.public_key for record in records)
