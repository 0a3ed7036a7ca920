"""The invariants of the whole-node simulator, checked during the run and after all faults are healed."""

from __future__ import annotations

import asyncio
from collections import Counter
from typing import TYPE_CHECKING, Any, cast

import pytest

from agentworld_core.codec import decode, encode
from agentworld_core.consensus.equivocation import offender_of
from agentworld_core.consensus.schedule import LEADER_ATTEMPTS
from agentworld_core.errors import AgentWorldError
from agentworld_core.hashing import content_id
from agentworld_core.ledger.block import Execution
from agentworld_core.ledger.disputes import Case, DisputeTracker
from agentworld_core.ledger.genesis import chain_from_genesis
from agentworld_core.ledger.validate import check_standalone, replay_bundle
from agentworld_core.messages import BlockBundle, Proposal, Vote
from agentworld_core.world.modules.apply import AGENT_KEY_CHANGED
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.sync.block_sync import SMALL_LAG
from tests.simulation.kernel import Violation

if TYPE_CHECKING:
    from tests.simulation.nodes.machine import Machine
    from tests.simulation.nodes.world import World

ORACLES = {
    "AGREEMENT": "all nodes have the same block at a height, for ever, also after every restart",
    "CERTIFICATE": "every node has a quorum's certificate for every block",
    "ACKNOWLEDGED": "an action whose commit a client was sent is in that block, at every node",
    "ORDER": "an action that is handed in after another was acknowledged is in a later block",
    "FORGED": "an action that its client has not signed is refused",
    "PROMISED": "what a node has taken is committed in the end, unless its memory was lost; a clean stop loses nothing",
    "KNOWN": "a node that has accepted an action never reports it as unknown, unless its memory was lost",
    "TRAFFIC": "on slow links, the nodes send little more than the actions and blocks, and their queues stay short",
    "STEADY": "on slow links, a burst of actions costs no round and no leader, and a light client is served promptly",
    "ONCE": "no action is executed twice",
    "OVERTAKEN": "no action is executed after one that its agent signed later",
    "REQUEST": "the actions of one request are executed in their order, also those of different agents",
    "UNTRUE": "an action that was reported as dropped is not committed unless it is sent again, and the reason is true",
    "GAP": "no action is committed that was sent together with an earlier one of its agent that was set aside",
    "ADVICE": "an action that was set aside is committed if it is sent again as its error advises",
    "REPLACED": "no action takes effect after its key was replaced or its agent was banned",
    "STALE": "no block has an action whose key an earlier block has replaced or banned",
    "REPLAY": "executing everything from genesis gives the state of the nodes",
    "DETERMINISTIC": "validators get the proposer's result for every block, unless the scenario plants a dispute",
    "DURABLE": "blocks, revocations and proofs that a node has reported are there after a kill or a power cut",
    "SIGN": "no honest validator votes or proposes twice in one place, whatever its machine goes through",
    "HOLDER": "the first attempts of a term are proposed by whom the lease was granted in it",
    "TRANSFER": "a node that a transfer names as the writer is the writer",
    "HISTORY": "after healing every node has all blocks, also one that has begun at a snapshot",
    "SPREAD": "after healing all nodes have the same revocations and proofs",
    "TOLD": "after healing each node knows of all members that they have the same revocations, and says so",
    "EPOCHS": "an epoch is one directory, in force from one height on, at every node",
    "REVOKED": "a revocation that a client or node was sent is known",
    "SEAT": "in a shared world no home makes or holds a key for the validator of another party",
    "PEOPLE": "no member of a shared world comes or leaves unless the people of enough parties have signed it",
    "ROTATED": "after healing, every rotation and revocation of a party ends, and what enough people signed counts",
    "EVIDENCE": "no honest validator is accused",
    "MISLED": "no node waits for blocks that nobody has",
    "CONSERVED": "every alert that a node has accepted arrives in the end, and its counters say where each one is",
    "FAIR": "dead letters of both reasons have their turn",
    "COORDINATOR": "a node replays dead letters for one coordinator at a time; one that was replaced is refused",
    "LIVE": "after healing everything is committed by all in time",
    "DISPUTED": "within 30 s, an action that the validators disagree about is set aside, and all others are committed",
    "DROPPED": "no action is set aside that the honest validators agree on, even if one validator lies or fails",
    "NAMED": "the error and the status of a dispute name the validators on each side and their engines",
    "START": "a node starts on whatever its disk has kept",
    "ENDED": "a node does not end by itself, unless its disk fails",
    "STOP": "a node that is asked to stop ends in time",
    "TRACEBACK": "no node logs an unexpected exception",
    "ERROR": "no task ends by an exception that is never retrieved",
}
"""The invariants by name, with their descriptions for ``--help``. A violation carries one of these names."""
HISTORY_SECONDS = 300.0
SPREAD_SECONDS = 60.0
"""Within this time, every revocation and all evidence must spread to all nodes."""


class Ballots:
    """Checks every published vote and proposal: an honest validator signs only one per slot, under any fault."""

    def __init__(self, world: World):
        self._world = world
        self._proposed: dict[tuple[str, int, int, int], str] = {}
        self._cast: dict[tuple[str, int, int, int, int], str | None] = {}

    def cast(self, peer_id: str, topic: str, payload: bytes) -> None:
        """Check a vote that a peer has published or forwarded, and let the liars react to it."""
        vote = decode(Vote, payload)
        liar = self._world.liars.get(vote.validator_id)
        if liar is not None:
            if peer_id == liar.peer_id:
                liar.contradict(vote, topic)
            return
        for liar in self._world.liars.values():
            liar.accuse(vote)
        slot = (vote.validator_id, vote.height, vote.term, vote.attempt, vote.phase)
        before = self._cast.setdefault(slot, vote.block_hash)
        if before != vote.block_hash:
            self._world.fail("SIGN", f"{vote.validator_id} voted for {before} and for {vote.block_hash} at {slot[1:]}")

    def propose(self, proposal: Proposal) -> None:
        """Check a proposal. Only the node that was granted a term's lease may propose its first attempts."""
        proposer, term = proposal.proposer_id, proposal.term
        is_for_the_holder = proposal.attempt < LEADER_ATTEMPTS and not self._world.scenario.leaseless
        if is_for_the_holder and (term, proposer) not in self._world.lease.granted:
            self._world.fail("HOLDER", f"{proposer} proposes in term {term}, which was never granted to it")
        slot = (proposer, proposal.height, term, proposal.attempt)
        before = self._proposed.setdefault(slot, proposal.block_hash)
        if before != proposal.block_hash:
            self._world.fail("SIGN", f"{proposer} proposed {before} and {proposal.block_hash} at {slot[1:]}")


def forbid_disputes(world: World, patch: pytest.MonkeyPatch) -> None:
    """Fail the run if two results of a block differ. The nodes would set the cause aside, and so hide a bug."""
    note_block = DisputeTracker.note_block

    def check_and_note(tracker: DisputeTracker, now_ms: int, block_hash: str, *, case: Case) -> None:
        if case.differs and not world.may_dispute(case.batch.actions):
            world.fail("DETERMINISTIC", f"a validator disputes block {case.block.height} of {case.block.proposer_id}")
        note_block(tracker, now_ms, block_hash, case=case)

    patch.setattr(DisputeTracker, "note_block", check_and_note)


async def run_final_checks(world: World) -> None:
    """Run the final checks on a healed world. Raise Violation if one fails."""
    await _check_spread(world)
    await world.alerts.check_delivery()
    await wait_for_backfill(world)
    await world.wait_in_sync()  # the remaining checks do not yield, so no beat can add a block
    for machine in world.machines.values():
        _check_ledger(world, machine)
    _check_replay(world)
    await _check_after_power_cut(world)


async def wait_for_backfill(world: World) -> None:
    """Wait until every node that keeps the full history has backfilled the blocks before its snapshot."""
    deadline = world.loop.now + HISTORY_SECONDS
    for machine in world.machines.values():
        if machine.node is not None and not machine.node.ledger.retention.keeps_history:
            if machine.node.ledger.first_height > 1:
                world.reach("window")
            continue
        while machine.node is not None and machine.node.ledger.first_height > 1:
            if world.loop.now > deadline:
                raise Violation("HISTORY", f"{machine.name} has blocks from {machine.node.ledger.first_height} on")
            await asyncio.sleep(0.5)


async def _check_spread(world: World) -> None:
    """Wait until all nodes have the same revocations and evidence, then check that these are correct."""
    deadline = world.loop.now + SPREAD_SECONDS
    while True:
        ledgers = [machine.node.ledger for machine in world.machines.values() if machine.node is not None]
        revoked = {ledger.revocations.hash for ledger in ledgers}
        proofs = {ledger.evidence.hash for ledger in ledgers}
        if len(ledgers) == len(world.machines) and len(revoked) == 1 and len(proofs) == 1:
            break
        if world.loop.now > deadline:
            raise Violation("SPREAD", f"revocations {len(revoked)} and proofs {len(proofs)} ways, {len(ledgers)} nodes")
        await asyncio.sleep(0.5)
    await _wait_for_revocation_reports(world)
    ledger = ledgers[0]
    lost = [key_id for key_id in world.governance.revoked if key_id not in ledger.revocations]
    if lost:
        raise Violation("REVOKED", f"{lost[0]} was revoked, and nobody knows of it")
    accusations = {offender_of(proof) for _, proof in ledger.evidence.items()}
    if accusations:
        world.reach("evidence")
    if accusations - world.liars.keys():
        raise Violation("EVIDENCE", f"honest validators are accused: {accusations}")


async def _wait_for_revocation_reports(world: World) -> None:
    """Wait until every node reports that its revocations are in sync with those of all other members."""
    deadline = world.loop.now + SPREAD_SECONDS
    while True:
        doubts = []
        for machine in world.machines.values():
            if machine.node is None:
                doubts.append(f"{machine.name} is down")
                continue
            ledger = machine.node.ledger
            # A member without a valid key cannot sign a checkpoint.
            members = {
                member.member_id
                for member in ledger.chain.directories[-1].directory.members
                if member.member_id != machine.name and any(key.key_id not in ledger.revocations for key in member.keys)
            }
            agree = set(machine.node.revocation_comparer.report.named("in_sync"))
            doubts += [f"{machine.name} doubts {name}" for name in sorted(members - agree)]
        if not doubts:
            return
        if world.loop.now > deadline:
            raise Violation("TOLD", ", ".join(doubts))
        await asyncio.sleep(1.0)


def _check_ledger(world: World, machine: Machine) -> None:
    """Check that a node has the agreed blocks with valid certificates, and each action at its acknowledged height."""
    assert machine.node is not None
    ledger = machine.node.ledger
    wanted = machine.node.sync.network_height
    if wanted > max(world.blocks) + SMALL_LAG:
        raise Violation("MISLED", f"{machine.name} waits for block {wanted} after {max(world.blocks)}")
    for height, known in world.blocks.items():
        if height < ledger.first_height:
            continue
        bundle = ledger.bundle(height)
        if bundle is None or content_id(encode(bundle.block)) != known:
            raise Violation("AGREEMENT", f"{machine.name} has {ledger.block_hash(height)} at {height}, others {known}")
        try:
            check_standalone(bundle, ledger.directory_at(height))
        except AgentWorldError as error:
            raise Violation(
                "CERTIFICATE", f"{machine.name} has a block {height} that does not verify: {error}"
            ) from error
    for action_id, height in world.acknowledged.items():
        receipt = ledger.receipt(action_id)
        if height >= ledger.first_height and (receipt is None or receipt.height != height or not receipt.ok):
            raise Violation("ACKNOWLEDGED", f"{machine.name} says {receipt} of {action_id}, committed at {height}")


def _check_replay(world: World) -> None:
    """Replay the chain from the genesis. Check the state root, and that actions ran once and in nonce order."""
    (machine, *_) = world.machines.values()
    assert machine.node is not None
    ledger = machine.node.ledger
    chain = chain_from_genesis(world.material.genesis, sandbox=world.create_sandbox("replay"))
    executed: Counter[str] = Counter()
    newest: dict[tuple[str, bytes], int] = {}
    keys: dict[str, bytes | None] = {}
    overtaken: list[str] = []
    for height in range(1, ledger.height + 1):
        bundle = ledger.bundle(height)
        if bundle is None:
            raise Violation("REPLAY", f"{machine.name} has no block {height}")
        try:
            execution = replay_bundle(chain, bundle)
        except AgentWorldError as error:
            raise Violation("REPLAY", f"{machine.name} has a block {height} that does not replay: {error}") from error
        for action, receipt in zip(bundle.batch.actions, execution.receipts, strict=True):
            executed[action.action_id] += receipt.ok
            signer = action.actor_id, action.public_key
            if receipt.ok and action.nonce < newest.get(signer, 0):
                overtaken.append(f"{action.action_id} of {action.actor_id} was executed in block {height}")
            newest[signer] = max(action.nonce, newest.get(signer, 0))
        _check_signers(bundle, execution, keys)
        chain = execution.chain_after(bundle.block)
    if (chain.block_hash, chain.state_root) != (ledger.chain.block_hash, ledger.chain.state_root):
        raise Violation("REPLAY", f"replaying gives {chain.state_root}, {machine.name} has {ledger.chain.state_root}")
    if twice := [action_id for action_id, times in executed.items() if times > 1]:
        raise Violation("ONCE", f"{twice[0]} was executed {executed[twice[0]]} times")
    # A second execution is usually late too. Reporting that first would hide the more serious violation.
    if overtaken:
        raise Violation("OVERTAKEN", overtaken[0])
    if missing := [action_id for action_id in world.acknowledged if action_id not in executed]:
        raise Violation("ACKNOWLEDGED", f"{missing[0]} was acknowledged and never executed")


def _check_signers(bundle: BlockBundle, execution: Execution, keys: dict[str, bytes | None]) -> None:
    """Check a block's actions against ``keys``, the latest changed key of each agent, and add the block's changes."""
    height, before = bundle.block.height, dict(keys)
    changes = [cast("Any", event) for event in execution.events if event.kind == AGENT_KEY_CHANGED]
    for action, receipt in zip(bundle.batch.actions, execution.receipts, strict=True):
        actor_id, key = action.actor_id, action.public_key
        if receipt.ok and keys.get(actor_id, key) != key:
            raise Violation("REPLACED", f"{action.action_id} of {actor_id} took effect in block {height}")
        if before.get(actor_id, key) != key:
            raise Violation("STALE", f"{action.action_id} of {actor_id} is in block {height}")
        keys |= {
            item.payload["agent_id"]: item.payload["new"] for item in changes if item.caused_by == action.action_id
        }


async def _check_after_power_cut(world: World) -> None:
    """Cut the power of each machine in turn, and check that it recovers its committed state and evidence."""
    roots = {}
    for machine in world.machines.values():
        assert machine.node is not None
        roots[machine.name] = machine.node.ledger.chain.state_root
        height, proofs = machine.node.ledger.height, machine.node.ledger.evidence.hash
        machine.crash(power=True)
        machine.start()
        if machine.node is None:
            raise Violation("START", f"{machine.name} does not start after the last power cut")
        ledger: Ledger = machine.node.ledger
        if (ledger.height, ledger.chain.state_root) != (height, roots[machine.name]):
            raise Violation("DURABLE", f"{machine.name} had {height} and recovered {ledger.height}")
        if ledger.evidence.hash != proofs:
            raise Violation("DURABLE", f"{machine.name} has lost evidence in the last power cut")
