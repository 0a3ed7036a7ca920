"""One simulated world of whole nodes: a chaos phase, followed by healing and the final checks."""

from __future__ import annotations

import asyncio
import contextvars
import dataclasses
import hashlib
import random
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from agentworld_core.codec import decode, encode
from agentworld_core.consensus.compact_proposals import ProposalOffer
from agentworld_core.hashing import content_id
from agentworld_core.membership.checkpoints import RevocationCheckpoint
from agentworld_core.messages import ActionEnvelope, BlockBundle, ProposalBody, Receipt
from agentworld_core.world.modules.module_table import last_beat
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.node import Node
from tests.simulation.history import History, Mark
from tests.simulation.kernel import Violation
from tests.simulation.nodes.agent_keys import KeyChanges
from tests.simulation.nodes.alerts import NODE_SETTINGS, Alerting, Coordinator
from tests.simulation.nodes.clients import Client, HastyClient, TrustingClient
from tests.simulation.nodes.faults import FAULTS, heal
from tests.simulation.nodes.governance import Governance
from tests.simulation.nodes.lease import LeaseService
from tests.simulation.nodes.liar import Liar
from tests.simulation.nodes.loop import SimulatedLoop, SimulatedTask
from tests.simulation.nodes.machine import Machine
from tests.simulation.nodes.modules import ModuleGovernance, Proposers, sandbox
from tests.simulation.nodes.network import SimulatedHub, SimulatedNetwork
from tests.simulation.nodes.oracles import Ballots, run_final_checks
from tests.simulation.nodes.parties import Parties, validators_of
from tests.simulation.nodes.scenario import Scenario
from tests.unit.core.world.modules.governed import FakeSandbox
from tests.unit.node.material import PARAMETERS, QUICK_LEASE, Material
from tests.unit.node.storage.faults import PowerCut

RECOVERY_SECONDS = 90.0
"""After healing, the time limit for committing all submitted actions everywhere, and for the next beat."""
BEAT_MS = 1_000


class World:
    """The machines, clients, faults and oracle state of one seed."""

    faults = FAULTS

    def __init__(self, seed: int, scenario: Scenario, folder: Path, loop: SimulatedLoop, *, full: bool = False):
        self.seed = seed
        self.scenario = scenario
        self.folder = folder
        self.loop = loop
        self.history = History(full=full)
        self.reached: Counter[str] = Counter()
        self.violation: Violation | None = None
        self._failed = asyncio.Event()
        self._digest = hashlib.sha256()
        self.calm = False
        self.over = False
        self.blocks: dict[int, str] = {}
        self.epochs: dict[int, tuple[str, int]] = {}
        self.acknowledged: dict[str, int] = {}
        self.promised: dict[str, tuple[Machine, int]] = {}
        """By action id: the machine that accepted the action, and its ``losses`` count at that time."""
        self.ballots = Ballots(self)
        # Create enough validators to tolerate the liars, which are the last ones in the list.
        validators = [f"v{number}" for number in range(max(4, 3 * scenario.liars + 1))]
        self.candidates = (f"v{len(validators)}",)
        if scenario.shares:
            validators, self.candidates = [name for own in validators_of(scenario.shares).values() for name in own], ()
        parameters = dataclasses.replace(
            PARAMETERS,
            leaseless=scenario.leaseless,
            block_interval_ms=scenario.block_interval_ms,
            beat_ms=BEAT_MS if scenario.protocol_version else 0,
            rules=scenario.protocol_version,
        )
        self.material = Material(
            folder, validators=validators, others=(*self.candidates, "g0"), lease=QUICK_LEASE, parameters=parameters
        )
        for name in self.candidates:
            self.material.write_keys(name)
        self.material.write_settings(NODE_SETTINGS.to_dict())
        self.hub = SimulatedHub(loop, self.rng("network"), dht=self.rng("dht"))
        self.lease = LeaseService(self.rng("lease"), lambda kind, text: self.note("lease", kind, text))
        self.alerts = Alerting(self)
        self.liars = {name: Liar(self, name) for name in validators[len(validators) - scenario.liars :]}
        self.hub.on_publish = self._published
        self.hub.on_request = self._requested
        self.machines = {name: Machine(self, name) for name in self.material.names}
        self.governance = Parties(self) if scenario.shares else Governance(self)
        self.proposers = Proposers(self)
        self.clients = [
            *(Client(self, f"a{number}") for number in range(scenario.clients)),
            *(TrustingClient(self, f"t{number}") for number in range(scenario.trusting_clients)),
            HastyClient(self, "h0"),
        ]

    def rng(self, purpose: str) -> random.Random:
        """Return an independent random stream, so that an extra draw for one purpose does not affect the others."""
        return random.Random(f"{self.seed}/{purpose}")

    def create_sandbox(self, _name: str, /) -> FakeSandbox | None:
        """Return the sandbox for a starting node, or None if the world has no modules."""
        return sandbox() if self.scenario.modules else None

    def configure(self, node: Node) -> None:
        """Adjust a node before it runs."""

    def may_dispute(self, _actions: Sequence[ActionEnvelope], /) -> bool:
        """Return whether an injected fault explains different results for a block with these actions."""
        return False

    def note(self, lane: str, kind: str, text: str, *, height: int = 0) -> None:
        """Record an event in the history and the fingerprint."""
        now = int(self.loop.now * 1000)
        text = text.replace(f"{self.folder}/", "")  # the temporary directory differs between runs
        self._digest.update(f"{now} {lane} {kind} {text}\n".encode())
        self.history.add(Mark(now, lane, kind, text, height))

    @property
    def digest(self) -> str:
        """A fingerprint of all recorded events, followed by the number of scheduled callbacks."""
        return f"{self._digest.hexdigest()[:32]}/{self.loop.events}"

    def reach(self, name: str) -> None:
        """Count that a rare state was reached, so that tests can check the simulator's coverage."""
        self.reached[name] += 1

    def fail(self, invariant: str, message: str) -> None:
        """Record the first violation, which ends the run."""
        if self.violation is None and not self.over:
            self.violation = Violation(invariant, message)
            self.note("world", "VIOLATION", str(self.violation))
            self._failed.set()

    def later(self, seconds: float, happen: Callable[[], None]) -> None:
        """Schedule a callback that belongs to no process, so that no pause or crash affects it."""
        self.loop.call_later(seconds, happen, context=self._context)

    async def run(self) -> None:
        """Run the world to its end or to the first violation, which is left in ``violation``."""
        self._context = contextvars.copy_context()
        self.loop.set_exception_handler(self._unhandled)
        body = asyncio.create_task(self._run(), name="world")
        failed = asyncio.create_task(self._failed.wait(), name="failed")
        await asyncio.wait({body, failed}, return_when=asyncio.FIRST_COMPLETED)
        if body.done() and not body.cancelled() and body.exception() is not None:
            error = body.exception()
            if isinstance(error, Violation):
                self.fail(error.invariant, error.message)
            else:
                raise error  # type: ignore[misc]
        self.over = True
        await self._clean_up(body, failed)

    async def _run(self) -> None:
        for name, machine in self.machines.items():
            rng = self.rng(f"clock/{name}")
            machine.rate = 1 + rng.uniform(-1, 1) * self.scenario.drift
            machine.start()
        await self._set_up()
        working = [asyncio.create_task(client.run()) for client in self.clients]
        working.append(asyncio.create_task(self.governance.run()))
        if self.scenario.modules:
            working.append(asyncio.create_task(ModuleGovernance(self).run()))
        elif self.scenario.agent_keys:
            working.append(asyncio.create_task(KeyChanges(self).run()))
        working += [asyncio.create_task(liar.run()) for liar in self.liars.values()]
        operators = () if self.scenario.leaseless else ("operator-1", "operator-2")
        coordinators = [asyncio.create_task(Coordinator(self, name).run()) for name in operators]
        await self._inject_faults()
        self.calm = True
        await heal(self)
        self.note("world", "healed", "")
        done, late = await asyncio.wait(working, timeout=RECOVERY_SECONDS)
        for task in done:
            task.result()
        if late:
            raise Violation("LIVE", f"{self._state()} {RECOVERY_SECONDS:g} s after healing, and actions still wait")
        if isinstance(self.governance, Parties):
            await self.governance.settle()
        await self._wait_for_accepted_actions()
        await self._wait_for_beat()
        await run_final_checks(self)
        for coordinator in coordinators:
            if coordinator.done():
                coordinator.result()

    async def _set_up(self) -> None:
        """Prepare the running world for the chaos phase."""

    async def _inject_faults(self) -> None:
        """Inject random faults, which may overlap, until the chaos phase ends."""
        rng, scenario = self.rng("chaos"), self.scenario
        end = self.loop.now + scenario.chaos_seconds
        self.hub.conditions = scenario.conditions
        kinds = list(scenario.faults)
        async with asyncio.TaskGroup() as faults:
            while self.loop.now < end and kinds:
                await asyncio.sleep(rng.uniform(*scenario.every_seconds))
                kind = rng.choices(kinds, weights=[scenario.faults[name] for name in kinds])[0]
                self.reach(f"fault {kind}")
                faults.create_task(self.faults[kind](self, rng), name=kind)

    async def _wait_for_accepted_actions(self) -> None:
        """Wait for the commit of every action that a node accepted, unless that node has lost its memory since.

        A clean stop does not count as a loss of memory.
        """
        deadline = self.loop.now + RECOVERY_SECONDS
        while open_ := [
            (action_id, machine)
            for action_id, (machine, losses) in self.promised.items()
            if machine.losses == losses and machine.node is not None and not self.is_committed(action_id)
        ]:
            if self.loop.now > deadline:
                raise Violation("PROMISED", f"{open_[0][1].name} took {open_[0][0]}, and it was never committed")
            await asyncio.sleep(0.25)

    def is_committed(self, action_id: str) -> bool:
        """Return whether any node has the action's receipt. The accepting node may have pruned the block by now."""
        ledgers = [machine.node.ledger for machine in self.machines.values() if machine.node is not None]
        return any(ledger.receipt(action_id) is not None for ledger in ledgers)

    async def _wait_for_beat(self) -> None:
        """Wait for the next beat, if a module subscribes to beats."""
        ledgers = [machine.node.ledger for machine in self.machines.values() if machine.node is not None]
        height, deadline = max(ledger.height for ledger in ledgers), self.loop.now + RECOVERY_SECONDS
        while any(ledger.height <= height and last_beat(ledger.chain.tree) for ledger in ledgers):
            if self.loop.now > deadline:
                raise Violation("LIVE", f"no beat has come {RECOVERY_SECONDS:g} s after all was committed")
            await asyncio.sleep(0.25)
        if max(self.blocks, default=0) > height:
            self.reach("beat in a world at rest")

    async def wait_in_sync(self) -> None:
        """Wait until every node has the highest committed block."""
        deadline = self.loop.now + RECOVERY_SECONDS
        while True:
            heights = {m.name: m.node.ledger.height if m.node is not None else -1 for m in self.machines.values()}
            if min(heights.values()) >= max(self.blocks, default=0):
                return
            if self.loop.now > deadline:
                raise Violation("LIVE", f"not in step {RECOVERY_SECONDS:g} s after all was committed: {heights}")
            await asyncio.sleep(0.25)

    def _state(self) -> str:
        return ", ".join(
            f"{machine.name} {machine.node.ledger.height if machine.node else 'down'}"
            for machine in self.machines.values()
        )

    # Reports from machines, clients and networks

    def acknowledge(self, client: str, machine: Machine, receipt: Receipt, *, acknowledged_height: int) -> None:
        """Record and check the acknowledgment of a client's action, which must stay in that block permanently.

        ``acknowledged_height`` is the highest block acknowledged to any client when the action was submitted.
        """
        self.note(client, "is told", f"by {machine.name}: {receipt.action_id[:8]} is in block {receipt.height}")
        if not receipt.ok:
            self.fail("ACKNOWLEDGED", f"{client}'s action was executed and refused: {receipt.message}")
        if receipt.height <= acknowledged_height:
            self.fail(
                "ORDER", f"{client}'s action is in block {receipt.height}, and was made after {acknowledged_height}"
            )
        self.acknowledged[receipt.action_id] = receipt.height

    def prepare(self, machine: Machine, network: SimulatedNetwork) -> None:
        """Wrap the network of a starting node if its validator is a liar."""
        if machine.name in self.liars:
            self.liars[machine.name].wrap_network(network)

    def committed(self, machine: Machine, bundle: BlockBundle) -> None:
        """Check that a node commits the same block and the same epochs as all others."""
        height, block_hash = bundle.block.height, content_id(encode(bundle.block))
        known = self.blocks.setdefault(height, block_hash)
        round_ = f"{bundle.certificate.term}.{bundle.certificate.attempt}"
        text = f"{height} {block_hash[:8]} by {bundle.block.proposer_id} ({round_})"
        self.note(machine.name, "commits", f"{text}, {len(bundle.batch.actions)} actions", height=height)
        if machine.node is not None:
            for item in machine.node.ledger.chain.directories[-2:]:
                epoch_entry = (item.directory_hash, item.effective_height)
                if self.epochs.setdefault(item.directory.epoch, epoch_entry) != epoch_entry:
                    self.fail("EPOCHS", f"{machine.name} has another epoch {item.directory.epoch} than others")
        if bundle.batch.directory is not None and isinstance(self.governance, Parties):
            self.governance.committed(bundle.batch.directory)
        if known != block_hash:
            self.fail("AGREEMENT", f"{machine.name} committed {block_hash[:8]} at {height}, others {known[:8]}")

    def check_recovered(self, machine: Machine, ledger: Ledger) -> None:
        """Check that a restarted node still has the blocks and revocations that it had acknowledged."""
        if ledger.height < machine.height:
            self.fail("DURABLE", f"{machine.name} had told of {machine.height} and recovered {ledger.height}")
        for height in range(max(ledger.first_height, ledger.height - 3), ledger.height + 1):
            known, has = self.blocks.get(height), ledger.block_hash(height)
            if known is not None and has != known:
                self.fail("AGREEMENT", f"{machine.name} recovered {has} at {height}, others have {known}")
        lost = [key_id for key_id in machine.revoked if key_id not in ledger.revocations]
        if lost:
            self.fail("DURABLE", f"{machine.name} had taken the revocation of {lost[0]} and has forgotten it")

    def _requested(self, protocol: str, payload: bytes) -> None:
        for liar in self.liars.values():
            liar.overhear(protocol, payload)

    def _published(self, peer_id: str, topic: str, payload: bytes) -> None:
        for liar in self.liars.values():
            liar.hear(topic, payload)
            if topic.endswith("membership.reconcile") and peer_id == liar.peer_id:
                liar.deny(decode(RevocationCheckpoint, payload), topic)
        if topic.endswith("consensus.vote"):
            self.ballots.cast(peer_id, topic, payload)
        elif topic.endswith("consensus.proposal"):
            self.ballots.propose(decode(ProposalBody, payload).proposal)
        elif topic.endswith("consensus.offer"):
            self.reach("proposal without its batch")
            self.ballots.propose(decode(ProposalOffer, payload).proposal)

    def _unhandled(self, _loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        error, task = context.get("exception"), context.get("future")
        if isinstance(task, SimulatedTask) and task.process is not None and not task.process.alive:
            return  # its process was killed, so nothing could retrieve the exception
        if not self.over and not isinstance(error, PowerCut):
            self.fail("ERROR", f"{context.get('message')}: {error!r}")

    async def _clean_up(self, *tasks: asyncio.Task[Any]) -> None:
        for task in tasks:
            task.cancel()
        others = [task for task in asyncio.all_tasks() if task is not asyncio.current_task()]
        for machine in self.machines.values():
            machine.clean_up()
        for task in others:
            task.cancel()
        if others:
            await asyncio.wait(others, timeout=600)
