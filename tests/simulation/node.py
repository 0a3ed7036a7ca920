"""A simulated node: the production consensus engine and lease keeper on a simulated disk, network and clock."""

from __future__ import annotations

import functools
from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING

from agentworld_core.codec import decode_value, encode, encode_value
from agentworld_core.consensus.certificates import receive_proposal, receive_vote
from agentworld_core.consensus.engine import ConsensusEngine
from agentworld_core.consensus.equivocation import EvidenceSet
from agentworld_core.consensus.events import (
    BlockBuilt,
    BroadcastProposal,
    BroadcastVote,
    BuildBlock,
    CancelTimer,
    Commit,
    ConsensusSettings,
    DurableVotes,
    Effect,
    Event,
    HeightStarted,
    LeaseObserved,
    MarkVoteRecord,
    PeersAsked,
    PersistProposal,
    PersistVote,
    ProposalDurable,
    ProposalValidated,
    RecordEvidence,
    RequestSync,
    SetTimer,
    Timeouts,
    TimerFired,
    ValidateProposal,
    ValidationPostponed,
    VoteDurable,
    VoteReceived,
    VoteRecord,
    VoteReportReceived,
    WorkPending,
)
from agentworld_core.consensus.recovery import RecoveryState
from agentworld_core.consensus.schedule import LEADER_ATTEMPTS
from agentworld_core.consensus.vote_reports import VoteReport, verify_report
from agentworld_core.errors import AgentWorldError, StateMismatch
from agentworld_core.ledger.validate import check_committed
from agentworld_core.membership.directory import check_next_directory, find_member
from agentworld_core.membership.revocation import check_revocation
from agentworld_core.messages import (
    ActionEnvelope,
    BlockBundle,
    Blocks,
    CommitCertificate,
    Directory,
    ProposalBody,
    Revocation,
    Vote,
)
from agentworld_core.ordering.lease import LeaseKeeper, LeaseTimings, LeaseWrite
from agentworld_core.signing import Ed25519Signer, sign
from agentworld_core.world.modules.module_table import last_beat
from tests.simulation.chain import MAX_BLOCK_ACTIONS, Chain
from tests.simulation.disk import Disk
from tests.simulation.history import Frame
from tests.unit.core.membership.worlds import WORLD, signer

if TYPE_CHECKING:
    from tests.simulation.world import World

TIMEOUTS = Timeouts(
    propose_ms=800,
    propose_step_ms=300,
    vote_ms=300,
    vote_step_ms=150,
    longest_ms=5000,
    rebroadcast_ms=400,
    rebroadcast_longest_ms=1600,
)
LEASE = LeaseTimings(duration_ms=3000, renew_deadline_ms=2000, retry_period_ms=400)
TRANSFER_MS = 2000
MAX_POOL_SIZE = 64
REPORT_GRACE_MS = 500
BUNDLES_PER_RESPONSE = 4
GENERATIONS = 4


@functools.cache
def key_of(name: str, generation: int) -> Ed25519Signer:
    """Return a member's key of this generation."""
    return signer(name if generation == 1 else f"{name}/{generation}")


@functools.cache
def keys_of(name: str) -> dict[str, Ed25519Signer]:
    """Return the keys of all generations that a member can have, by key id."""
    keys = [key_of(name, generation) for generation in range(1, GENERATIONS + 1)]
    return {key.key_id: key for key in keys}


class SimNode:
    """Runs the consensus engine and performs its effects.

    ``name`` is the member id and ``end`` the network endpoint. They differ only for twins.
    """

    honest = True

    def __init__(self, world: World, end: str, name: str):
        self.world = world
        self.kernel = world.kernel
        self.end = end
        self.name = name
        self.keys = keys_of(name)
        self.disk = Disk(world.kernel, end)
        self.rng = world.kernel.rng(f"node/{end}")
        self.clock_start = self.rng.randrange(10**6)
        self.clock_rate = 1 + self.rng.uniform(-1, 1) * world.scenario.drift
        self.up = False
        self.life = 0
        self.paused_until = 0
        self.misjudgement = ""
        self.misjudges_until = 0
        world.net.attach(end, self.receive)

    # Lifecycle

    def boot(self) -> None:
        """Start the node from the contents of its disk."""
        self.up = True
        self.life += 1
        self.timers: dict[str, int] = {}
        self.timer_number = 0
        self.wrongly_rejected_height = 0
        self.committing = False
        self.wanted_directory: Directory | None = None
        self.successor: str | None = None
        self.work: bool | None = None
        self.beat_due_ms = 0
        self.view: tuple[int, str | None] = (0, None)
        self.pool: dict[str, ActionEnvelope] = {}
        self.evidence = EvidenceSet()
        self.chain = Chain(self.world.genesis_state, self.world.executions)
        self.stored = self.read_disk()
        self.keeper = LeaseKeeper(self.name, LEASE)
        settings = ConsensusSettings(
            world_id=WORLD,
            validator_id=self.name,
            leaseless=self.world.scenario.leaseless,
            block_interval_ms=self.world.scenario.block_interval_ms,
            timeouts=TIMEOUTS,
        )
        self.heard_votes: dict[bytes, None] = {}
        record = self.vote_record() if self.world.scenario.loses_disks else None
        self.engine = ConsensusEngine(settings, self.durable_votes(), record)
        self.start_height()
        if record is not None:
            self.every(200, self.request_vote_reports)
            self.later(REPORT_GRACE_MS, lambda: self.step(PeersAsked()))
        self.every(300, self.keep_lease)
        self.every(500, self.announce)
        self.kernel.progress += 1
        self.kernel.note(self.end, "boots", f"at height {self.chain.height}")
        self.world.oracles.booted(self)

    def boot_if_down(self) -> None:
        if not self.up:
            self.boot()

    def crash(self) -> None:
        """Stop the node, losing its memory and its unsynced writes."""
        self.kernel.note(self.end, "crashes", "")
        self.world.oracles.accusations.crashed(self)
        self.up = False
        self.life += 1
        self.disk.crash()

    @property
    def now(self) -> int:
        """This node's monotonic clock in milliseconds, with its drift and jumps."""
        return int(self.clock_start + self.kernel.now * self.clock_rate)

    def later(self, delay: int, action: Callable[[], object]) -> None:
        """Run ``action`` after ``delay`` ms on the node's clock. A crash cancels it, and a pause postpones it."""
        life = self.life

        def run() -> None:
            if life != self.life:
                return
            if self.paused_until > self.kernel.now:
                self.kernel.after(self.paused_until - self.kernel.now, run)
                return
            action()

        self.kernel.after(int(delay / self.clock_rate), run)

    def every(self, interval: int, action: Callable[[], None]) -> None:
        """Run ``action`` every ``interval`` ms until the node crashes."""

        def run() -> None:
            action()
            self.later(interval, run)

        self.later(self.rng.randrange(interval), run)

    def read_disk(self) -> DurableVotes:
        """Load the chain and revocations from disk, and return the stored votes for uncommitted heights."""
        votes: list[PersistVote] = []
        proposals: list[ProposalBody] = []
        for record in self.disk.records:
            match record:
                case PersistVote():
                    votes.append(record)
                case ProposalBody():
                    proposals.append(record)
                case Revocation():
                    self.chain.revocations.add(record)
                case BlockBundle() if record.block.height == self.chain.height + 1:
                    self.chain.append(record)
        above = [stored for stored in votes if stored.vote.height > self.chain.height]
        return DurableVotes(
            votes=tuple(stored.vote for stored in above),
            proposals=tuple(body for body in proposals if body.proposal.height > self.chain.height),
            locks=tuple(stored.lock for stored in above if stored.lock is not None),
        )

    # Consensus

    def durable_votes(self) -> DurableVotes:
        """Return the stored votes, proposals and locks of uncommitted heights. Planted bugs override this."""
        return self.stored

    def vote_record(self) -> VoteRecord:
        """Return the extent of the votes on disk, as ``VotesFile.record`` does."""
        heights: list[int] = []
        marked_complete, recovered_at = None, 0
        for record in self.disk.records:
            match record:
                case PersistVote(vote=signed) | ProposalBody(proposal=signed):
                    heights.append(signed.height)
                case MarkVoteRecord():
                    marked_complete = record.is_complete
                    recovered_at = record.height if marked_complete else recovered_at
        is_complete = bool(heights) if marked_complete is None else marked_complete
        first, last = min(heights, default=0), max(heights, default=0)
        return VoteRecord(is_complete=is_complete, first_height=first, last_height=last, recovered_at=recovered_at)

    def request_vote_reports(self) -> None:
        if self.engine.recovery_state is not RecoveryState.DONE:
            self.send(("get-votes", encode_value(self.name)))

    def signer_at(self, height: int) -> Ed25519Signer | None:
        """Return this node's newest valid key at a height, or None if it has none."""
        member, revoked = find_member(self.chain.directory_at(height), self.name), self.chain.revoked
        usable = [key for key in member.keys if key.key_id not in revoked] if member is not None else []
        newest = max(usable, key=lambda key: key.generation, default=None)
        return self.keys[newest.key_id] if newest is not None else None

    def start_height(self, certificate: CommitCertificate | None = None) -> None:
        """Start the next height in the engine. ``certificate`` is the one that decided the previous height."""
        height = self.chain.height + 1
        self.await_beat()
        self.update_work()
        self.step(HeightStarted(height, self.chain.directory_at(height), self.chain.state.round, certificate))

    def await_beat(self) -> None:
        """Schedule the next beat, which counts as pending work once it is due."""
        self.beat_due_ms, head, last = 0, self.chain.height, last_beat(self.chain.state.tree)
        if last is None:
            return
        due_ms = last.due_ms

        def due() -> None:
            if self.chain.height == head:
                self.beat_due_ms = due_ms
                self.update_work()

        self.later(max(due_ms - self.chain.state.time_ms, 0), due)

    def step(self, event: Event) -> None:
        """Pass an event to the engine and perform the resulting effects."""
        if isinstance(event, VoteReceived):
            self.world.oracles.vote_accepted(self, event)
            if event.vote.height == self.engine.height:
                self.heard_votes[event.vote.signature] = None
        before = self.engine.round
        self.perform(self.engine.step(self.now, event))
        if self.engine.recovery is not None:
            self.kernel.reach(f"vote recovery {self.engine.recovery.state.value}")
        if self.kernel.history.full and self.engine.round != before and (round_ := self.engine.round) is not None:
            text = f"({round_.term}.{round_.attempt}) of {self.engine.height}"
            self.kernel.note(self.end, "enters", text, height=self.engine.height or 0)

    def perform(self, effects: list[Effect]) -> None:
        for effect in effects:
            match effect:
                case SetTimer(name, delay_ms):
                    self.set_timer(name, delay_ms)
                case CancelTimer(name):
                    self.timers.pop(name, None)
                case BroadcastVote(vote):
                    self.world.oracles.vote_sent(self, vote)
                    self.send(("vote", encode(vote)))
                case BroadcastProposal(body):
                    self.world.oracles.proposal_sent(self, body)
                    self.send(("proposal", encode(body)))
                case PersistVote():
                    self.persist_vote(effect)
                case PersistProposal(body):
                    self.persist_proposal(body)
                case BuildBlock():
                    self.later(self.rng.randint(1, 20), functools.partial(self.build, effect))
                case ValidateProposal(body):
                    self.later(self.rng.randint(1, 20), functools.partial(self.validate, body))
                case Commit(body, certificate):
                    self.world.oracles.decided(self, certificate)
                    self.commit(BlockBundle(body.block, body.batch, certificate))
                case RecordEvidence(evidence):
                    self.world.oracles.evidence_found(self, evidence)
                    self.evidence.add(evidence)
                case MarkVoteRecord():
                    self.disk.append(effect, lambda: None)
                case RequestSync():
                    self.send(("want", encode_value(self.chain.height + 1)))

    def set_timer(self, name: str, delay_ms: int) -> None:
        self.timer_number += 1
        number = self.timers[name] = self.timer_number

        def fire() -> None:
            if self.timers.get(name) == number:
                del self.timers[name]
                self.step(TimerFired(name))

        self.later(delay_ms, fire)

    def persist_vote(self, effect: PersistVote) -> None:
        key = self.signer_at(effect.vote.height)
        if key is None:
            self.kernel.reach("no key to vote with")
            return
        signed = sign(effect.vote, key)
        self.disk.append(PersistVote(signed, effect.lock), lambda: self.step(VoteDurable(signed)))

    def persist_proposal(self, body: ProposalBody) -> None:
        key = self.signer_at(body.proposal.height)
        if key is not None:
            signed = replace(body, proposal=sign(body.proposal, key))
            self.disk.append(signed, lambda: self.step(ProposalDurable(signed)))

    def build(self, effect: BuildBlock) -> None:
        key = self.signer_at(effect.height)
        if effect.height != self.chain.height + 1 or key is None:
            return
        if effect.round.attempt < LEADER_ATTEMPTS and self.successor is not None:
            return  # it is about to hand the lease over
        actions = tuple(self.pool.values())[:MAX_BLOCK_ACTIONS]
        directory = self.wanted_directory if self.may_change_directory() else None
        built = self.chain.build(
            key,
            effect.round,
            proposer=self.name,
            time_ms=max(self.kernel.now, self.beat_due_ms),
            actions=actions,
            directory=directory,
        )
        self.step(BlockBuilt(effect.height, effect.round, built))

    def may_change_directory(self) -> bool:
        if self.wanted_directory is None or self.chain.state.pending is not None:
            return False
        return self.wanted_directory.epoch == self.chain.newest.epoch + 1

    def validate(self, body: ProposalBody) -> None:
        if body.proposal.height != self.chain.height + 1:
            return
        verdict = self.chain.validate(body.block, body.batch)
        wrong = verdict if isinstance(verdict, str) else ""
        if wrong:
            self.kernel.reach("wrong block: " + wrong.split(":")[0])
            self.kernel.note(self.end, "rejects", f"{body.proposal.block_hash[:8]}: {wrong}")
        if not wrong and self.kernel.now < self.misjudges_until:
            self.misjudge(body)
        else:
            self.step(ProposalValidated(body.proposal.height, body.proposal.block_hash, not wrong))

    def misjudge(self, body: ProposalBody) -> None:
        """Withhold the approval of a valid block."""
        height, block_hash = body.proposal.height, body.proposal.block_hash
        self.kernel.note(self.end, "misjudges", f"{block_hash[:8]}: {self.misjudgement}")
        match self.misjudgement:
            case "veto":
                self.step(ProposalValidated(height, block_hash, valid=True, is_vetoed=True))
            case "late-verdict":
                self.step(ValidationPostponed(height, block_hash, has_ended=False))
                self.later(1000, functools.partial(self.validate, body))
            case "no-verdict":
                self.step(ValidationPostponed(height, block_hash, has_ended=True))
            case "wrong-rejection":
                self.wrongly_rejected_height = height
                self.step(ProposalValidated(height, block_hash, valid=False))

    def add_to_pool(self, action: ActionEnvelope) -> None:
        """Add a client's action to the mempool, unless it is already applied or the mempool is full."""
        if action.action_id not in self.chain.applied and len(self.pool) < MAX_POOL_SIZE:
            self.pool[action.action_id] = action
            self.update_work()

    def update_work(self) -> None:
        pending = (
            bool(self.pool)
            or self.beat_due_ms > 0
            or self.may_change_directory()
            or self.chain.state.pending is not None
        )
        if pending != self.work:
            self.work = pending
            self.step(WorkPending(pending))

    def commit(self, bundle: BlockBundle) -> None:
        """Write a decided block to disk, and apply it once it is durable."""
        if not self.committing and bundle.block.height == self.chain.height + 1:
            self.committing = True
            self.disk.append(bundle, lambda: self.apply_block(bundle))

    def apply_block(self, bundle: BlockBundle) -> None:
        self.committing = False
        self.world.oracles.committing(self, bundle)
        self.chain.append(bundle)
        self.kernel.progress += 1
        for action in bundle.batch.actions:
            self.pool.pop(action.action_id, None)
        block, certificate = bundle.block, bundle.certificate
        text = f"{block.height} {self.chain.state.block_hash[:8]} decided in ({certificate.term}.{certificate.attempt})"
        self.kernel.note(self.end, "commits", text, height=block.height)
        self.start_height(certificate)

    # Periodic tasks

    def announce(self) -> None:
        """Broadcast the node's height, its revocations and its pending directory, and check its memory use."""
        self.world.oracles.check_memory(self)
        self.send(("head", encode_value(self.chain.height)))
        for statement in self.chain.revocations.statements:
            self.send(("revocation", encode(statement)))
        if self.may_change_directory() and self.wanted_directory is not None:
            self.send(("directory", encode(self.wanted_directory)))

    def keep_lease(self) -> None:
        """Run one iteration of the lease loop. A write takes some time, and its response may be lost."""
        if self.world.scenario.leaseless:
            return
        store = self.world.lease_store
        if not store.away:
            self.keeper.observe(self.now, store.read(self.name))
            decision = self.keeper.decide(
                self.now, wanted=self.wants_lease(), term_floor=self.engine.highest_term, successor=self.successor
            )
            if isinstance(decision, LeaseWrite):
                self.write_lease(decision)
        self.report_lease()

    def wants_lease(self) -> bool:
        if self.engine.recovery_state in (RecoveryState.WAITING, RecoveryState.STANDBY):
            return False
        return self.engine.is_validator and not self.engine.should_yield and self.rng.random() < 0.98

    def write_lease(self, request: LeaseWrite) -> None:
        started, fate = self.now, self.rng.random()

        def arrive() -> None:
            stored = self.world.lease_store.write(self.name, request) if not self.world.lease_store.away else None
            if stored is not None and fate > 0.05:
                self.keeper.note_written(started, stored)
                self.world.oracles.lease_checked()
                self.report_lease()
                if stored.holder not in (None, self.name):
                    self.kernel.reach("handed the lease over")
                    self.successor = None

        self.later(self.rng.choice((1, 5, 100)), arrive)

    def hand_over(self, successor: str) -> None:
        """Hand the lease over to ``successor`` in the lease loop, giving up after TRANSFER_MS."""
        self.successor = successor

        def end() -> None:
            self.successor = None

        self.later(TRANSFER_MS, end)

    def report_lease(self) -> None:
        view = self.keeper.view(self.now)
        if view != self.view:
            self.view = view
            self.step(LeaseObserved(*view))

    # Messages

    def send(self, frame: Frame) -> None:
        self.world.net.broadcast(self.end, frame)

    def receive(self, source: str, frame: Frame) -> str:
        if not self.up:
            return "down"
        if self.paused_until > self.kernel.now:
            self.later(0, functools.partial(self.receive, source, frame))
            return "paused"
        kind, data = frame
        try:
            self.handle(source, kind, data)
        except AgentWorldError as error:
            return error.code
        return ""

    def handle(self, source: str, kind: str, data: bytes) -> None:
        match kind:
            case "vote":
                self.handle_vote(self.world.decode(Vote, data))
            case "proposal":
                self.handle_proposal(self.world.decode(ProposalBody, data))
            case "head" if (height := decode_value(data)) and isinstance(height, int) and height > self.chain.height:
                self.world.net.send(self.end, source, ("want", encode_value(self.chain.height + 1)))
            case "want" if isinstance(first := decode_value(data), int) and 0 < first <= self.chain.height:
                bundles = tuple(self.chain.bundles[first - 1 : first - 1 + BUNDLES_PER_RESPONSE])
                self.world.net.send(self.end, source, ("blocks", encode(Blocks(bundles))))
            case "blocks":
                for bundle in self.world.decode(Blocks, data).bundles:
                    self.handle_bundle(bundle)
            case "get-votes" if isinstance(name := decode_value(data), str):
                head = self.chain.bundles[-1].certificate if self.chain.bundles else None
                self.world.net.send(self.end, source, ("report", encode(self.engine.vote_report(name, head))))
            case "report":
                self.handle_report(source, self.world.decode(VoteReport, data))
            case "revocation":
                self.handle_revocation(self.world.decode(Revocation, data))
            case "directory":
                self.handle_directory(self.world.decode(Directory, data))

    def handle_vote(self, vote: Vote) -> None:
        self.world.oracles.vote_heard(self, vote)
        if vote.height <= self.chain.height + 2 and self.engine.should_process_vote(vote):
            self.step(receive_vote(self.chain.directory_at(vote.height), self.revoked(), vote))

    def handle_report(self, source: str, report: VoteReport) -> None:
        if report.height <= self.chain.height + 1:
            verify_report(report, self.name, self.chain.directory_at)
            self.step(VoteReportReceived(peer_id=f"peer-{source}", report=report))

    def handle_proposal(self, body: ProposalBody) -> None:
        if self.chain.height < body.proposal.height <= self.chain.height + 2:
            event = receive_proposal(self.chain.directory_at(body.proposal.height), self.revoked(), body)
            self.world.oracles.proposal_accepted(self, body.proposal)
            self.step(event)

    def revoked(self) -> frozenset[str]:
        return self.chain.revoked

    def handle_bundle(self, bundle: BlockBundle) -> None:
        if bundle.block.height != self.chain.height + 1:
            return
        check_committed(bundle.block, bundle.certificate, self.chain.directory_at(bundle.block.height))
        verdict = self.chain.validate(bundle.block, bundle.batch)
        if isinstance(verdict, str):
            raise StateMismatch(verdict)
        self.kernel.reach("synced a block")
        self.commit(bundle)

    def handle_revocation(self, statement: Revocation) -> None:
        if statement.key_id not in self.chain.revocations:
            check_revocation(statement, self.chain.newest, revoked_key_ids=self.chain.revoked, forced=True)
            self.disk.append(statement, lambda: self.know_revocation(statement))

    def know_revocation(self, statement: Revocation) -> None:
        self.chain.revocations.add(statement)
        self.world.oracles.revocation_known(self, statement.key_id)

    def handle_directory(self, directory: Directory) -> None:
        if directory.epoch <= self.chain.newest.epoch or directory is self.wanted_directory:
            return
        check_next_directory(self.chain.newest, directory)
        self.wanted_directory = directory
        self.update_work()
