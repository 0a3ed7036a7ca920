"""A world in which the validators disagree about some actions or about the beat, or in which one pretends to.

The module adds every move and beat to one shared counter, so a differing action also changes the results of all later
ones in its block. The sandboxes of the *odd* validators count differently for the moves to certain columns.
"""

from __future__ import annotations

import asyncio
import dataclasses
import functools
from collections.abc import Callable, Sequence
from typing import Any

import cbor2

from agentworld_core.codec import encode, encode_value
from agentworld_core.errors import AgentWorldError
from agentworld_core.hashing import content_id
from agentworld_core.ids import topic
from agentworld_core.ledger.block import block_hash_of
from agentworld_core.ledger.dispute_notices import ActionDisputed, Dispute, DisputeNotice, DisputeSide
from agentworld_core.ledger.execution_report import DIGEST_BYTES, ExecutionReport
from agentworld_core.ledger.omissions import SuccessorSetAside
from agentworld_core.messages import ActionBatch, ActionEnvelope, ProposalBody, Receipt, Round, WorldBlock
from agentworld_core.signing import sign
from agentworld_core.world.modules.module_table import last_beat
from agentworld_core.world.modules.sandbox import SandboxFault
from agentworld_core.world.state import AGENT_KEYS, MAX_PROTOCOL_VERSION
from agentworld_node.gateway.client_admission import Accepted, SubmitResult
from agentworld_node.node import Node
from agentworld_util.engine import engine_name
from tests.simulation.kernel import Violation
from tests.simulation.nodes.clients import Client
from tests.simulation.nodes.network import NetworkConditions
from tests.simulation.nodes.scenario import Scenario
from tests.simulation.nodes.world import World
from tests.unit.core.world.modules.governed import FakeSandbox
from tests.unit.node.material import WORLD, signer

LIMIT_SECONDS = 30.0
"""The time within which every action must be committed or set aside."""
PAUSE_SECONDS = 16.0
"""How long an honest validator is suspended while another one lies. This is longer than the wait for its report."""
SETTLE_SECONDS = 5.0
BEAT_RETRY_SECONDS = 20.0
"""A disputed beat is tried again within this time."""
CODE = b"disputed counter"

# The columns to which agents move. The odd validators differ on DIFFERS and fail on FAULTS. They differ on IF_ARMED
# after any move to ARMS, and on IF_JUST_ARMED only after such a move in the same block.
PLAIN, DIFFERS, FAULTS, ARMS, IF_ARMED, IF_JUST_ARMED = range(6)


def with_dispute(kind: str) -> Callable[[Scenario], Scenario]:
    """Return a scenario adjustment that runs one of ``DISPUTES`` on a drawn protocol version and network."""

    def adjust(drawn: Scenario) -> Scenario:
        conditions = NetworkConditions(loss=min(drawn.conditions.loss, 0.02), latency=drawn.conditions.latency)
        has_beat = kind == "beat" or drawn.modules
        oldest = drawn.protocol_version if has_beat else 0  # version 0 has no beats
        version = (oldest, AGENT_KEYS, MAX_PROTOCOL_VERSION)[drawn.trusting_clients]
        return dataclasses.replace(
            drawn,
            dispute=kind,
            protocol_version=version,
            conditions=conditions,
            modules=has_beat,
            liars=0,
        )

    return adjust


class DisputeWorld(World):
    """Four validators and a gateway, which go through the dispute that the scenario names."""

    def __init__(self, *arguments: Any, **options: Any):
        super().__init__(*arguments, **options)
        self.odd: list[str] = []
        self.beat_differs = False
        self._agent_count = 0

    def create_sandbox(self, name: str) -> FakeSandbox:
        fake = FakeSandbox()
        fake.add(CODE, functools.partial(self._count, name))
        return fake

    def _count(self, name: str, step_input: dict[str, Any]) -> dict[str, bytes]:
        count, armed_tick = cbor2.loads(step_input["state"]) if step_input["state"] else (0, 0)
        event = step_input["event"]
        column = event["payload"].get("to", [None])[0]
        if name in self.odd and column == FAULTS:
            raise SandboxFault("injected")
        differs = {
            None: self.beat_differs,
            DIFFERS: True,
            IF_ARMED: armed_tick > 0,
            IF_JUST_ARMED: armed_tick == event["tick"],
        }
        count += 2 if name in self.odd and differs.get(column) else 1
        return {"new_state": encode_value([count, event["tick"] if column == ARMS else armed_tick])}

    def fail(self, invariant: str, message: str) -> None:
        if invariant != "TRACEBACK" or "SandboxFault('injected')" not in message:
            super().fail(invariant, message)

    async def _run(self) -> None:
        for name in (*self.material.validators, "g0"):
            self.machines[name].start()
        await self.proposers.activate(CODE, ["agent.moved", "step.beat"] if self.scenario.modules else ["agent.moved"])
        self.hub.conditions = self.scenario.conditions
        await DISPUTES[self.scenario.dispute](self)

    def node(self, name: str) -> Node:
        """Return the node of a running machine."""
        node = self.machines[name].node
        assert node is not None
        return node

    def validators(self) -> list[str]:
        """Return the validators, starting with the leader."""
        leader = self.node("g0").leader()[0]
        return sorted(self.material.validators, key=lambda name: name != leader)

    async def create_moves(self, columns: Sequence[int]) -> list[ActionEnvelope]:
        """Register a new agent for each column, and return its move to that column."""
        agents = [Client(self, f"a{self._agent_count + number}").agent for number in range(len(columns))]
        self._agent_count += len(agents)
        await self.expect([agent.act("agent.register", {"position": [0, 0]}) for agent in agents])
        return [agent.act("agent.move", {"to": [column, 1]}) for agent, column in zip(agents, columns, strict=True)]

    async def submit(self, actions: Sequence[ActionEnvelope], *, seconds: float = LIMIT_SECONDS) -> list[SubmitResult]:
        """Submit actions to the gateway, and return their results after at most ``seconds``."""

        async def ask(node: Node) -> list[SubmitResult]:
            return await node.gateway.wait_committed(await node.gateway.submit(actions), seconds=seconds)

        began = self.loop.now
        results = await self.machines["g0"].ask(ask, seconds=seconds + 5)
        self.note("g0", "answers", f"{len(actions)} actions after {self.loop.now - began:.1f} s")
        return results

    async def expect(
        self,
        actions: Sequence[ActionEnvelope],
        *,
        dropped: Sequence[ActionEnvelope] = (),
        successors: Sequence[ActionEnvelope] = (),
        seconds: float = LIMIT_SECONDS,
    ) -> None:
        """Submit actions to the gateway. Check that the ``dropped`` ones are set aside, and the rest is committed."""

        results = await self.submit(actions, seconds=seconds)
        for action, result in zip(actions, results, strict=True):
            if isinstance(result, Accepted) and not isinstance(result.receipt, Receipt):
                raise Violation("DISPUTED", f"{action.actor_id}'s action still waits after {seconds:g} s")
            if action in dropped:
                self._check_named(str(result) if isinstance(result, ActionDisputed) else "no error")
            elif action in successors:
                if not isinstance(result, SuccessorSetAside):
                    raise Violation("DISPUTED", f"{action.actor_id}'s action follows a dropped one, but got: {result}")
            elif isinstance(result, AgentWorldError):
                raise Violation("DROPPED", f"{action.actor_id}'s action is not disputed, but got: {result}")

    def _check_named(self, message: str) -> None:
        if not all(name in message for name in (*self.odd, engine_name())):
            raise Violation("NAMED", f"the validators {self.odd} and their engine are not named in: {message}")

    async def expect_reported(self, problem_of: Callable[[Node], str]) -> None:
        """Check that the status of every running node names the dispute."""
        nodes = [machine.node for machine in self.machines.values() if machine.node is not None]
        deadline = self.loop.now + LIMIT_SECONDS
        while not all(map(problem_of, nodes)) and self.loop.now < deadline:  # noqa: ASYNC110
            await asyncio.sleep(0.25)
        for node in nodes:
            self._check_named(problem_of(node))

    async def expect_rest(self) -> None:
        """Check that the world ends its rounds, and commits no blocks other than those of its beats."""
        await asyncio.sleep(SETTLE_SECONDS)
        height, seconds = max(self.blocks), 3
        await asyncio.sleep(seconds)
        if last_beat(self.node("g0").ledger.chain.tree) is not None:
            is_at_rest = max(self.blocks) <= height + seconds + 1
        else:
            views = [machine.node.engine.view() for machine in self.machines.values() if machine.node is not None]
            is_at_rest = max(self.blocks) == height and not any(view is not None and view.active for view in views)
        if not is_at_rest:
            raise Violation("DISPUTED", "the world does not come to rest after the dispute")

    def split_evenly(self) -> None:
        """Make two random validators odd."""
        self.odd = self.rng("odd").sample(self.validators(), 2)

    def start_lying(self, name: str, *, as_proposer: bool) -> None:
        """Make a validator refuse or falsify every block, and dispute all of its actions with invented digests."""
        node, rng, disputes_topic = self.node(name), self.rng("lies"), topic(WORLD, "consensus.disputes")
        build, validate, publish = node.executor.build, node.executor.validate, node.network.publish

        async def accuse(block: WorldBlock, batch: ActionBatch) -> None:
            one, each = rng.randbytes(DIGEST_BYTES), rng.randbytes(DIGEST_BYTES * len(batch.actions))
            # The liar states no baseline, because a differing one would clear the actions.
            report = ExecutionReport(block_hash_of(block), "invented", one, b"", each, b"", each)
            action_ids = tuple(action.action_id for action in batch.actions)
            notice = DisputeNotice((Dispute(action_ids, None, (DisputeSide((name,), ("invented",), False),)),))
            await publish(disputes_topic, encode(report))
            while True:
                await publish(disputes_topic, encode(notice))
                await asyncio.sleep(2)

        async def refuse(body: ProposalBody) -> bool:
            await validate(body)
            accusations.append(asyncio.create_task(accuse(body.block, body.batch)))
            return not body.batch.actions

        async def falsify(height: int, round_: Round) -> tuple[WorldBlock, ActionBatch] | None:
            built = await build(height, round_)
            if built is None or not built[1].actions:
                return built
            block = sign(dataclasses.replace(built[0], state_root=content_id(b"false")), signer(name))
            accusations.append(asyncio.create_task(accuse(block, built[1])))
            return block, built[1]

        async def hide_honest_reports(topic_name: str, payload: bytes) -> None:
            if topic_name != disputes_topic:
                await publish(topic_name, payload)

        accusations: list[asyncio.Task[None]] = []
        node.network.publish = hide_honest_reports  # type: ignore[method-assign, assignment]
        node.executor.validate = refuse  # type: ignore[method-assign]
        if as_proposer:
            node.executor.build = falsify  # type: ignore[method-assign]


async def two_against_two(world: DisputeWorld) -> None:
    """One action differs among others. Its agent's next action is dropped with it, and a resubmission is refused."""
    before, after = await world.create_moves([PLAIN, PLAIN])
    agent = (await _register(world, "mallory")).agent
    bad, following = (agent.act("agent.move", {"to": [column, 1]}) for column in (DIFFERS, PLAIN))
    alone = agent.act("agent.move", {"to": [DIFFERS, 2]})
    world.split_evenly()
    await world.expect([before, bad, following, after], dropped=[bad], successors=[following])
    await world.expect_reported(lambda node: node.omissions.action_problem)
    await world.expect([alone], dropped=[alone])
    await world.expect([alone], dropped=[alone], seconds=1)
    await world.expect_rest()


async def two_against_one(world: DisputeWorld) -> None:
    """One validator differs while another one is down."""
    moves = await world.create_moves([PLAIN, DIFFERS, PLAIN])
    down, odd = world.rng("odd").sample(world.validators(), 2)
    world.machines[down].crash(power=False)
    world.odd = [odd]
    await world.expect(moves, dropped=[moves[1]])
    await world.expect_rest()


async def many_actions(world: DisputeWorld) -> None:
    """Every other action of a block differs."""
    moves = await world.create_moves([DIFFERS, PLAIN] * 12)
    world.split_evenly()
    await world.expect(moves, dropped=moves[::2])


async def stream_of_actions(world: DisputeWorld) -> None:
    """New agents submit differing actions faster than rounds fail, for as long as another action waits."""
    plain, *bad = await world.create_moves([PLAIN] + [DIFFERS] * 40)
    world.split_evenly()
    waits = []
    for move in bad:
        waits.append(asyncio.create_task(world.expect([move], dropped=[move])))
        if len(waits) == 1:
            waits.append(asyncio.create_task(world.expect([plain])))
        await asyncio.sleep(0.9)
        if waits[1].done():
            break
    await asyncio.gather(*waits)


async def after_an_earlier_action(world: DisputeWorld) -> None:
    """Two actions differ only after an earlier one. The action that differs only in the same block is committed."""
    moves = await world.create_moves([PLAIN, ARMS, IF_JUST_ARMED, IF_ARMED, PLAIN])
    world.split_evenly()
    await world.expect(moves, dropped=[moves[3]])


async def faulting_sandboxes(world: DisputeWorld) -> None:
    """The sandboxes of two validators fail on one action."""
    moves = await world.create_moves([PLAIN, FAULTS, PLAIN])
    world.odd = world.validators()[-2:]
    await world.expect(moves, dropped=[moves[1]])


async def differing_beat(world: DisputeWorld) -> None:
    """Time stands still while the beat differs, actions are committed, and beats resume once the cause is gone."""
    moves = await world.create_moves([PLAIN, PLAIN])
    world.split_evenly()
    world.beat_differs = True
    await world.expect_reported(lambda node: node.omissions.beat_problem)
    beat = last_beat(world.node("g0").ledger.chain.tree)
    await world.expect(moves[:1])
    await world.expect_rest()
    await asyncio.sleep(SETTLE_SECONDS)  # the beat is tried again by now
    await world.expect(moves[1:])
    if last_beat(world.node("g0").ledger.chain.tree) != beat:
        raise Violation("DISPUTED", "a disputed beat was committed")
    world.beat_differs = False
    await asyncio.sleep(BEAT_RETRY_SECONDS)
    if last_beat(world.node("g0").ledger.chain.tree) == beat:
        raise Violation("LIVE", "no beat has come after the validators agree again")


async def lying_validator(world: DisputeWorld, *, as_proposer: bool) -> None:
    """A validator disputes every action, while an honest one is suspended and therefore reports nothing."""
    moves = await world.create_moves([PLAIN, PLAIN])
    leader, follower, _, suspended = world.validators()
    world.start_lying(leader if as_proposer else follower, as_proposer=as_proposer)
    process = world.machines[suspended].process
    assert process is not None
    process.pause()
    world.later(PAUSE_SECONDS, process.resume)
    await world.expect(moves, seconds=PAUSE_SECONDS + LIMIT_SECONDS)


async def _register(world: World, name: str) -> Client:
    client = Client(world, name)
    await client.act("agent.register", {"position": [0, 0]})
    return client


DISPUTES: dict[str, Callable[[DisputeWorld], Any]] = {
    "two against two": two_against_two,
    "two against one": two_against_one,
    "many actions": many_actions,
    "stream of actions": stream_of_actions,
    "after an earlier action": after_an_earlier_action,
    "faulting sandboxes": faulting_sandboxes,
    "beat": differing_beat,
    "lying voter": functools.partial(lying_validator, as_proposer=False),
    "lying proposer": functools.partial(lying_validator, as_proposer=True),
}
