"""Planted bugs for the code that only whole nodes run, such as roles, recovery and storage.

The oracles must detect each of them within a bounded number of seeds.
"""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import pytest

from agentworld_control import membership
from agentworld_core.alerts.commands import check_command
from agentworld_core.alerts.redelivery import RedeliveryPolicy
from agentworld_core.codec import encode_value
from agentworld_core.errors import NotFound
from agentworld_core.ledger import block as core_block
from agentworld_core.ledger import dispute_notices
from agentworld_core.ledger.chain import ScheduledDirectory
from agentworld_core.ledger.disagreement import Split
from agentworld_core.ledger.disputes import Restrictions
from agentworld_core.ledger.set_aside import SetAsideTracker
from agentworld_core.membership.cosigning import Cosigner
from agentworld_core.membership.directory import directory_hash
from agentworld_core.membership.parties import voting_config
from agentworld_core.messages import ActionEnvelope, BlockBundle, Directory, Equivocation, Receipt, Revocation
from agentworld_core.ordering import mempool
from agentworld_core.ordering.gap_clock import Transit
from agentworld_core.ordering.lease import Leader, WriterTransfer
from agentworld_core.ordering.mempool import PendingAction
from agentworld_core.world.kernel import StepRun
from agentworld_core.world.state import AgentRecord, NonceWindow
from agentworld_node.action_verifier import ActionVerifier, Checked
from agentworld_node.alerts import queue as alert_queue
from agentworld_node.alerts import service as node_alerts
from agentworld_node.alerts.queue import AlertQueue
from agentworld_node.consensus import executor
from agentworld_node.consensus.executor import Executor
from agentworld_node.consensus.validator import ValidatorRole
from agentworld_node.gateway.gateway import GatewayRole
from agentworld_node.gateway.mempool_file import MempoolFile
from agentworld_node.gateway.own_actions import OwnActions
from agentworld_node.gateway.pool import ActionPool
from agentworld_node.gateway.repeats import MAX_REPEAT_ACTIONS, Repeats
from agentworld_node.gateway.send_window import MAX_WINDOW_BYTES, SendWindow
from agentworld_node.gateway.waiters import CommitWaiters
from agentworld_node.lease.handover import Handover
from agentworld_node.ledger import ledger as node_ledger
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.membership.draft_exchange import DraftExchange
from agentworld_node.membership.revocation_sync import RevocationComparer
from agentworld_node.membership.service import MembershipRole, SharedRevocations
from agentworld_node.storage.votes_file import SignedMessage, VotesFile
from agentworld_node.sync import peer_discovery
from agentworld_node.sync.block_sync import Synchronizer
from agentworld_node.sync.evidence import SharedEvidence
from agentworld_node.sync.signed_set import SignedSet, SignedSetExchange
from agentworld_util import clock
from tests.simulation.command import Outcome, PlantedBug, Simulator
from tests.simulation.nodes import modules
from tests.simulation.nodes.disputes import with_dispute
from tests.simulation.nodes.oracles import ORACLES
from tests.simulation.nodes.pipeline_world import PipelineWorld
from tests.simulation.nodes.runner import run_seed
from tests.simulation.nodes.scenario import Scenario, shared
from tests.simulation.nodes.slow_links import with_load
from tests.simulation.nodes.world import World
from tests.unit.core.world.modules.governed import FakeSandbox
from tests.unit.node.storage.faults import CrashDisk

Adjust = Callable[[Scenario], Scenario]


def with_faults(*kinds: str, **changes: Any) -> Adjust:
    """Return a scenario adjustment that enables only these faults, at a high rate, and applies ``changes``."""

    def adjust(drawn: Scenario) -> Scenario:
        return dataclasses.replace(drawn, faults=dict.fromkeys(kinds, 1.0), every_seconds=(0.2, 1.5), **changes)

    return adjust


CRASHES = with_faults("kill", "power-cut", "power-cut-within")
RESTARTS = with_faults("kill", "power-cut", "pause", "one-way", wishes={})
STOPS = with_faults("stop", "split", trusting_clients=3)
CUTS = with_faults("split", "one-way", trusting_clients=3)
LIES = with_faults("pause", liars=1)
SPOILED_BLOCKS = with_faults("wipe", "kill", "split", liars=1)
REVOCATIONS = with_faults("kill", wishes={"rotate": 1.0, "revoke": 2.0})
FORKS = with_faults("kill", wishes={"fork": 1.0})
MODULES = with_faults("kill", "power-cut", modules=True)
KEY_CHANGES = with_faults("pause", "kill", agent_keys=True, modules=False, wishes={})
CLOCKS = with_faults("wall-clock")
REPLAYS = with_faults("kill", wishes={}, clients=1, trusting_clients=0)
TRANSFERS = with_faults("pause", wishes={"transfer": 1.0})


@dataclass(frozen=True)
class Bug(PlantedBug):
    """A planted bug: a monkeypatch, and a scenario adjustment that enables the faults that trigger it."""

    patch: Callable[[pytest.MonkeyPatch], None] = lambda _: None
    where: Adjust = CRASHES


# Storage and recovery


def sync_nothing(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(CrashDisk, "synchronous", "NORMAL")


def skip_vote_recovery(patch: pytest.MonkeyPatch) -> None:
    """Keep validators from asking their peers for their votes, which would hide a bug in the vote record."""
    patch.setattr(VotesFile, "record", lambda _self: None)


def send_unstored_votes(patch: pytest.MonkeyPatch) -> None:
    async def store_signed(_self: Ledger, *_signed: SignedMessage) -> None: ...

    patch.setattr(Ledger, "store_signed", store_signed)
    skip_vote_recovery(patch)


def recover_no_votes(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(VotesFile, "above", lambda _self, _height: [])
    skip_vote_recovery(patch)


def forget_votes_in_use(patch: pytest.MonkeyPatch) -> None:
    """Delete all stored votes, including those of undecided heights, whenever a vote is stored."""
    put = VotesFile.put

    def forgetting(self: VotesFile, *signed: SignedMessage) -> None:
        put(self, *signed)
        with self._transaction() as connection:
            connection.execute("DELETE FROM signed")

    patch.setattr(VotesFile, "put", forgetting)
    skip_vote_recovery(patch)


def store_no_revocations(patch: pytest.MonkeyPatch) -> None:
    async def store(_self: Ledger, _statement: Revocation) -> None: ...

    patch.setattr(Ledger, "store_revocation", store)


def store_no_evidence(patch: pytest.MonkeyPatch) -> None:
    async def store(_self: Ledger, _evidence: Equivocation) -> None: ...

    patch.setattr(Ledger, "store_evidence", store)


# Execution


def lose_the_nonces(patch: pytest.MonkeyPatch) -> None:
    """Keep a nonce record that forgets every nonce.

    Without any record, the gateway would look each action up in its index, which would hide the bug.
    """
    patch.setattr(NonceWindow, "usable", lambda *_: True)
    patch.setattr(NonceWindow, "use", lambda *_, **_rules: NonceWindow(low=1))


def take_late_actions(patch: pytest.MonkeyPatch) -> None:
    """Execute an action even after a later action of the same agent."""
    use = NonceWindow.use
    patch.setattr(NonceWindow, "use", lambda window, nonce, **_rules: use(window, nonce))


def accept_replaced_keys(patch: pytest.MonkeyPatch) -> None:
    """Execute an action as if its agent's current key had signed it, and rely on the gateways to refuse other keys."""
    execute = StepRun._execute

    def with_current_key(run: StepRun, action: ActionEnvelope) -> Any:
        agent = run.draft.record(AgentRecord, action.actor_id)
        return execute(run, action if agent is None else dataclasses.replace(action, public_key=agent.public_key))

    patch.setattr(StepRun, "_execute", with_current_key)


def keep_actions_of_replaced_keys(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(GatewayRole, "_applies_proposal", lambda _self, _action: False)


def remember_between_calls(patch: pytest.MonkeyPatch) -> None:
    """Make a module's state depend on the number of calls in its process, which is nondeterministic."""

    def remembering(_world: World, _name: str) -> FakeSandbox:
        fake, calls = modules.sandbox(), itertools.count()
        for artifact in fake.programs:
            fake.programs[artifact] = lambda _given: {"new_state": encode_value(next(calls))}
        return fake

    patch.setattr(World, "create_sandbox", remembering)


# Roles


def acknowledge_before_commit(patch: pytest.MonkeyPatch) -> None:
    """Report pending actions as committed."""
    known = ActionPool.lookup

    def boasting(self: ActionPool, action_id: str) -> Receipt | PendingAction | None:
        entry = known(self, action_id)
        if not isinstance(entry, PendingAction):
            return entry
        height, none = self.ledger.height + 1, {"position": 0, "code": "", "message": "", "first_event_id": 0}
        return Receipt(action_id=action_id, height=height, ok=True, event_count=0, **none)

    patch.setattr(ActionPool, "lookup", boasting)

    async def wait(_self: CommitWaiters, _action_ids: Sequence[str], *, seconds: float) -> None:
        """Return immediately, as if all actions were finalized."""

    patch.setattr(CommitWaiters, "wait", wait)


def forget_the_pool(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(MempoolFile, "write", lambda _self, _kept: None)


def deny_waiting_actions(patch: pytest.MonkeyPatch) -> None:
    async def receipt(self: GatewayRole, action_id: str) -> Receipt:
        if (stored := self.ledger.receipt(action_id)) is None:
            raise NotFound("this node does not know the action")
        return stored

    patch.setattr(GatewayRole, "receipt", receipt)


def never_repeat_actions(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Repeats, "select", lambda *_: [])


def repeat_everything(patch: pytest.MonkeyPatch) -> None:
    """Gossip the pending actions again in every round, whether or not the links still carry them."""
    rounds = itertools.count()

    async def repeat(self: OwnActions) -> None:
        # Each copy differs from the earlier ones, as it does when actions come and go. The transport drops equal ones.
        if pending := [*self._pending.values()][next(rounds) % 7 :][:MAX_REPEAT_ACTIONS]:
            await self._send_to_all(pending)

    patch.setattr(OwnActions, "repeat", repeat)
    ignore_full_links(patch)


def ignore_full_links(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(SendWindow, "room", MAX_WINDOW_BYTES)


def wait_for_no_backlog(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Transit, "note_backlog", lambda *_: None)


def take_actions_unchecked(patch: pytest.MonkeyPatch) -> None:
    async def check(_self: ActionVerifier, actions: Sequence[ActionEnvelope], *_: Any, **__: Any) -> Checked:
        return [(action, None) for action in actions]

    patch.setattr(ActionVerifier, "check", check)


def take_blocks_unchecked(patch: pytest.MonkeyPatch) -> None:
    """Accept blocks from peers without verifying their certificates."""

    def replay(chain: Any, bundle: BlockBundle, *, verified: Any = None) -> core_block.Execution:
        from agentworld_core.ledger.validate import check_block

        return check_block(chain, bundle.block, bundle.batch, verified=verified)

    patch.setattr(node_ledger, "replay_bundle", replay)


def ignore_peer_heights(patch: pytest.MonkeyPatch) -> None:
    """Ignore the heights that peers claim and that consensus has decided, which normally trigger block sync."""
    patch.setattr(Synchronizer, "record_decided", lambda _self, _height: None)
    patch.setattr(Synchronizer, "record_claim", lambda _self, _peer, _height: None)


def trust_dht_heads(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(peer_discovery, "proven_height", lambda head, _directory: head.height)


def withhold_evidence(patch: pytest.MonkeyPatch) -> None:
    """Neither accept equivocation evidence from gossip nor serve it."""
    withhold(patch, SharedEvidence)


def withhold_revocations(patch: pytest.MonkeyPatch) -> None:
    """Neither accept revocations from gossip nor serve them."""
    withhold(patch, SharedRevocations)


def withhold(patch: pytest.MonkeyPatch, kind: type[SignedSet[Any]]) -> None:
    """Exclude one kind of signed item from gossip and from anti-entropy responses."""
    heard, serve = SignedSetExchange._on_gossip, SignedSetExchange._serve

    def on_gossip(self: SignedSetExchange[Any], peer_id: str, payload: bytes) -> None:
        if not isinstance(self._items, kind):
            heard(self, peer_id, payload)

    async def say_it_is_the_same(self: SignedSetExchange[Any], peer_id: str, question: bytes) -> bytes:
        return b"" if isinstance(self._items, kind) else await serve(self, peer_id, question)

    patch.setattr(SignedSetExchange, "_on_gossip", on_gossip)
    patch.setattr(SignedSetExchange, "_serve", say_it_is_the_same)


def skip_revocation_comparison(patch: pytest.MonkeyPatch) -> None:
    """Never compare revocations with peers, and treat them as in sync from the start."""
    patch.setattr(RevocationComparer, "start", lambda self, _tasks: self.revocations_synced.set())


def adopt_unannounced(patch: pytest.MonkeyPatch) -> None:
    """Schedule a membership directory as soon as it is submitted, without waiting for a block to carry it."""
    submit = MembershipRole.submit_directory

    async def adopt(self: MembershipRole, proposed: Directory) -> dict[str, Any]:
        answer = await submit(self, proposed)
        chain = self.ledger.chain
        if answer["status"] == "waiting":
            scheduled = ScheduledDirectory(proposed, directory_hash(proposed), chain.next_height + 1)
            self.ledger.chain = dataclasses.replace(chain, directories=(*chain.directories, scheduled))
        return answer

    patch.setattr(MembershipRole, "submit_directory", adopt)


def promise_transfers(patch: pytest.MonkeyPatch) -> None:
    """Report a leader transfer as complete without writing the lease."""

    async def hand_over(_self: Handover, request: WriterTransfer, _lease: Any) -> Leader:
        return Leader(request.target_id, request.term + 1)

    patch.setattr(Handover, "_hand_over", hand_over)


def write_without_lease(patch: pytest.MonkeyPatch) -> None:
    """Propose in any observed term, regardless of which node holds the lease."""
    patch.setattr(Handover, "may_write", lambda _self: True)
    observed = ValidatorRole.lease_observed

    def mine(self: ValidatorRole, term: int, _holder: str | None) -> None:
        observed(self, term, self.keyring.node_id)

    patch.setattr(ValidatorRole, "lease_observed", mine)


def trust_the_clock_alone(patch: pytest.MonkeyPatch) -> None:
    """Reject a block whose timestamp is ahead of the local clock, even if its parent's was too."""
    patch.setattr(
        Executor,
        "is_too_far_ahead",
        lambda _self, block: block.timestamp_ms > clock.unix_ms() + executor.MAX_CLOCK_AHEAD_MS,
    )


# Alerts


def keep_alerts_in_memory(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(AlertQueue, "open", lambda _path: AlertQueue.in_memory())


def starve_evicted_letters(patch: pytest.MonkeyPatch) -> None:
    """Always redeliver the letters that ran out of attempts first, which starves those evicted for capacity."""

    def choose(policy: RedeliveryPolicy, *letters: Sequence[Any], **_turn: bool) -> tuple[list[Any], bool]:
        return list(itertools.chain(*letters))[: policy.max_per_run], False

    patch.setattr(alert_queue, "choose_letters", choose)


def obey_any_coordinator(patch: pytest.MonkeyPatch) -> None:
    """Accept redelivery commands from a coordinator of an earlier term."""

    def check(*arguments: Any, highest_term: int, **options: Any) -> None:
        check_command(*arguments, highest_term=0, **options)

    patch.setattr(node_alerts, "check_command", check)


# Control planes of a shared world


def run_all_members(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(membership, "remote_member_ids", lambda *_given: [])


def co_sign_anything(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Cosigner, "_changes_only", lambda *_given: True)


def co_sign_any_keys(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(
        Cosigner, "_changes_only", lambda self, _party, proposed: voting_config(proposed) == voting_config(self.current)
    )


def ignore_drafts(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(DraftExchange, "_on_gossip", lambda *_given: False)


def wait_for_no_reports(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Split, "is_final", lambda *_given: True)


def retry_with_new_actions(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Restrictions, "select", lambda _self, actions: actions)


# The order and the fate of pipelined actions


def throttle_every_agent(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(mempool, "is_agent_source", lambda _source: True)


def drop_without_a_quorum(patch: pytest.MonkeyPatch) -> None:
    """Set an action aside as soon as one proposer has failed to execute it."""
    patch.setattr(dispute_notices, "is_quorum", lambda _directory, authors: bool(authors))


def release_successors(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(SetAsideTracker, "_announce_successors", lambda *_: None)


def with_pipelines(*kinds: str, pauses: tuple[float, float] = (0.5, 3)) -> Adjust:
    """Return a scenario adjustment with pipelined clients, a calm network and only these faults."""
    return lambda _drawn: with_faults(*kinds)(Scenario(pipelines=2, clients=1, pauses=pauses))


PIPELINE_BUGS = (
    Bug("throttles every agent", ("REQUEST",), throttle_every_agent, with_pipelines("wipe", pauses=(0.1, 0.2))),
    Bug("drops an action without a quorum", ("DROPPED",), drop_without_a_quorum, with_pipelines("sandbox-fault")),
    Bug("commits around a dropped action", ("GAP",), release_successors, with_pipelines("sandbox-fault")),
)
DISPUTE_BUGS = (
    Bug("waits for no silent validator", ("DROPPED",), wait_for_no_reports, with_dispute("lying voter")),
    Bug(
        "adds new actions to a disputed block", ("DISPUTED",), retry_with_new_actions, with_dispute("stream of actions")
    ),
)
SLOW_LINK_BUGS = (
    Bug("repeats what its links still carry", ("TRAFFIC",), repeat_everything, with_load("burst")),
    Bug("ignores full links", ("TRAFFIC", "STEADY"), ignore_full_links, with_load("flood")),
    Bug("waits for no nonce in a backlog", ("PROMISED",), wait_for_no_backlog, with_load("flood")),
)
BUGS = (
    Bug("tells before it has synced", ("DURABLE", "SIGN"), sync_nothing),
    Bug("sends votes that are not stored", ("SIGN",), send_unstored_votes, RESTARTS),
    Bug("has a home that co-signs anything", ("PEOPLE",), co_sign_anything, shared),
    Bug("recovers no votes", ("SIGN",), recover_no_votes, RESTARTS),
    Bug("forgets votes that it still needs", ("SIGN",), forget_votes_in_use, RESTARTS),
    Bug("stores no revocations", ("DURABLE", "REVOKED"), store_no_revocations, REVOCATIONS),
    Bug("stores no evidence", ("DURABLE",), store_no_evidence, LIES),
    Bug("loses the nonces", ("ONCE", "ACKNOWLEDGED"), lose_the_nonces, CUTS),
    Bug("executes late actions", ("OVERTAKEN",), take_late_actions, CUTS),
    Bug("executes actions of replaced keys", ("REPLACED",), accept_replaced_keys, KEY_CHANGES),
    Bug("proposes actions of replaced keys", ("STALE",), keep_actions_of_replaced_keys, KEY_CHANGES),
    Bug("runs modules that remember", ("DETERMINISTIC",), remember_between_calls, MODULES),
    Bug("says that what waits is committed", ("ACKNOWLEDGED", "ORDER"), acknowledge_before_commit),
    Bug("forgets its pool in a clean stop", ("KNOWN", "PROMISED"), forget_the_pool, STOPS),
    Bug("reports waiting actions as unknown", ("KNOWN",), deny_waiting_actions, CUTS),
    Bug("never repeats actions", ("PROMISED",), never_repeat_actions, CUTS),
    Bug("takes in actions unchecked", ("FORGED",), take_actions_unchecked),
    Bug("takes blocks without a quorum", ("CERTIFICATE", "AGREEMENT"), take_blocks_unchecked, SPOILED_BLOCKS),
    Bug("asks nobody for blocks", ("LIVE",), ignore_peer_heights, CUTS),
    Bug("believes heads on the DHT", ("MISLED",), trust_dht_heads, LIES),
    Bug("keeps proofs to itself", ("SPREAD",), withhold_evidence, LIES),
    Bug("keeps revocations to itself", ("SPREAD",), withhold_revocations, REVOCATIONS),
    Bug("does not compare revocations", ("TOLD", "SPREAD"), skip_revocation_comparison, REVOCATIONS),
    Bug("adopts directories by itself", ("EPOCHS", "AGREEMENT"), adopt_unannounced, FORKS),
    Bug("promises transfers", ("TRANSFER",), promise_transfers, TRANSFERS),
    Bug("checks times by its clock alone", ("LIVE",), trust_the_clock_alone, CLOCKS),
    Bug("keeps alerts in memory", ("CONSERVED",), keep_alerts_in_memory),
    Bug("replays by attempts alone", ("FAIR",), starve_evicted_letters, REPLAYS),
    Bug("obeys any coordinator", ("COORDINATOR",), obey_any_coordinator, REPLAYS),
    Bug("writes without the lease", ("HOLDER",), write_without_lease),
    Bug("has a home that takes all members for its own", ("ROTATED", "PEOPLE"), run_all_members, shared),
    Bug("has a home that co-signs keys of any member", ("SEAT",), co_sign_any_keys, shared),
    Bug("hears no drafts", ("ROTATED",), ignore_drafts, shared),
    *DISPUTE_BUGS,
    *SLOW_LINK_BUGS,
    *PIPELINE_BUGS,
)


def simulate(seed: int, bug: Bug | None = None, *, trace: int | None = None) -> Outcome:
    """Run a seed for the command line, with the bug planted if there is one, and undo its patches afterwards."""
    if bug is None:
        return run_seed(seed, full=trace is not None)
    with pytest.MonkeyPatch.context() as patch:
        bug.patch(patch)
        return run_seed(seed, bug.where, full=trace is not None)


SIMULATOR = Simulator(
    "simulate-nodes",
    simulate,
    BUGS,
    budget=60,
    about={"faults": {name: str(fault.__doc__) for name, fault in PipelineWorld.faults.items()}, "oracles": ORACLES},
)
