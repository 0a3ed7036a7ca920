"""A test harness for one consensus engine. It simulates storage and execution; the test plays the other validators."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, replace

from agentworld_core.codec import encode
from agentworld_core.consensus.engine import ConsensusEngine
from agentworld_core.consensus.events import (
    BlockBuilt,
    BuildBlock,
    ConsensusSettings,
    DurableVotes,
    Effect,
    Event,
    HeightStarted,
    LeaseObserved,
    LockedValue,
    PersistProposal,
    PersistVote,
    ProposalDurable,
    ProposalReceived,
    ProposalValidated,
    SetTimer,
    Timeouts,
    TimerFired,
    ValidateProposal,
    VoteDurable,
    VoteReceived,
    WorkPending,
)
from agentworld_core.consensus.height import draft_proposal, draft_vote
from agentworld_core.hashing import content_id
from agentworld_core.messages import PREVOTE, ActionBatch, Directory, ProposalBody, Round, Vote, WorldBlock
from agentworld_core.ordering.mempool import draft_batch
from agentworld_core.signing import sign
from tests.unit.core.membership.worlds import WORLD, first_directory, signer

FOUR = first_directory({"a": 1, "b": 1, "c": 1, "d": 1})
R = Round
ZERO_ROUND = R(0, 0)


def make_block(
    proposer: str, round_: Round, *, height: int = 1, mark: str = "", directory: Directory = FOUR
) -> tuple[WorldBlock, ActionBatch]:
    """Return a signed block and its empty batch. Different values of ``mark`` give different blocks in one round."""
    header = {"height": height, "term": round_.term, "proposer_id": proposer, "timestamp_ms": 7}
    batch = sign(draft_batch(WORLD, (), **header), signer(proposer))  # type: ignore[arg-type]
    root = content_id(f"{height} {mark}".encode())
    block = WorldBlock(
        world_id=WORLD,
        height=height,
        prev_block_hash=content_id(str(height - 1).encode()),
        action_root=content_id(encode(batch)),
        event_root=root,
        state_root=root,
        journal_ref=root,
        snapshot_ref=None,
        receipts_root=root,
        proposer_id=proposer,
        timestamp_ms=7,
        signature=b"",
        term=round_.term,
        attempt=round_.attempt,
        directory_epoch=directory.epoch,
        directory_hash=root,
        prev_state_root=root,
        segments=(),
        tick=height,
        directory_change=None,
        key_id="",
    )
    return sign(block, signer(proposer)), batch


def proposal(
    proposer: str,
    round_: Round,
    *,
    since: Round | None = None,
    of: ProposalBody | None = None,
    height: int = 1,
    mark: str = "",
) -> ProposalBody:
    """Return a signed proposal of a new block, or of the block in the proposal ``of``.

    ``since`` is the earlier round in which a quorum is claimed to have prevoted the block.
    """
    made = make_block(proposer, round_, height=height, mark=mark) if of is None else (of.block, of.batch)
    block_hash = content_id(encode(made[0]))
    body = draft_proposal(FOUR, made, block_hash=block_hash, round_=round_, polka_round=since, proposer_id=proposer)
    return replace(body, proposal=sign(body.proposal, signer(proposer)))


def vote(
    name: str, round_: Round, phase: int, value: ProposalBody | str | None, *, height: int = 1, key: str = ""
) -> Vote:
    """Return a vote of validator ``name`` for a proposal's block, for a block hash, or nil if ``value`` is None.

    The vote is signed with the key of the name ``key``, which defaults to the validator's own.
    """
    block_hash = value.proposal.block_hash if isinstance(value, ProposalBody) else value
    drafted = draft_vote(FOUR, validator_id=name, height=height, round_=round_, phase=phase, block_hash=block_hash)
    return sign(drafted, signer(key or name))


@dataclass
class Bench:
    """A consensus engine with an in-memory disk, started at height 1.

    - ``own``: the engine's validator id, or None for an observer.
    - ``holder``: the leader of term 1, or None if no lease has been observed.
    - ``work``: whether actions are waiting for a block.
    - ``auto``: whether requests to persist, build and validate are completed immediately.
    - ``valid``: decides whether a proposal passes validation.
    """

    own: str | None = "a"
    directory: Directory = FOUR
    leaseless: bool = False
    holder: str | None = "b"
    work: bool = True
    auto: bool = True
    valid: Callable[[ProposalBody], bool] = lambda _: True
    block_interval_ms: int = 0
    durable: DurableVotes = field(default_factory=DurableVotes)
    parent_round: Round = ZERO_ROUND
    now_ms: int = 0

    def __post_init__(self) -> None:
        settings = ConsensusSettings(
            world_id=WORLD,
            validator_id=self.own,
            leaseless=self.leaseless,
            block_interval_ms=self.block_interval_ms,
            timeouts=Timeouts(),
        )
        self.engine = ConsensusEngine(settings, self.durable)
        self.effects: list[Effect] = []
        self.disk_votes: list[tuple[Vote, LockedValue | None]] = []
        self.disk_proposals: list[ProposalBody] = []
        self.timers: dict[str, int] = {}
        if self.holder is not None and not self.leaseless:
            self.give(LeaseObserved(1, self.holder))
        self.give(WorkPending(self.work))
        self.start_height(1)

    def start_height(self, height: int) -> None:
        self.give(HeightStarted(height, self.directory, self.parent_round))

    def give(self, event: Event) -> list[Effect]:
        """Deliver an event and all automatic responses to the engine, and return the resulting effects."""
        first = len(self.effects)
        queue: list[Event] = [event]
        while queue:
            for effect in self.engine.step(self.now_ms, queue.pop(0)):
                self.effects.append(effect)
                if isinstance(effect, SetTimer):
                    self.timers[effect.name] = effect.delay_ms
                elif self.auto:
                    queue.extend(self.answer(effect))
        return self.effects[first:]

    def answer(self, effect: Effect) -> list[Event]:
        """Carry out an effect, and return the events that report its completion."""
        match effect:
            case PersistVote(unsigned, lock):
                signed = sign(unsigned, signer(self.own or ""))
                self.disk_votes.append((signed, lock))
                return [VoteDurable(signed)]
            case PersistProposal(body):
                stored = replace(body, proposal=sign(body.proposal, signer(self.own or "")))
                self.disk_proposals.append(stored)
                return [ProposalDurable(stored)]
            case BuildBlock(height, round_):
                return [BlockBuilt(height, round_, make_block(self.own or "", round_, height=height))]
            case ValidateProposal(body):
                good = self.valid(body)
                return [ProposalValidated(body.proposal.height, body.proposal.block_hash, good)]
        return []

    def hear(self, *votes: Vote) -> list[Effect]:
        """Deliver votes from the network, and return the resulting effects."""
        return [effect for item in votes for effect in self.give(VoteReceived(item))]

    def propose(self, body: ProposalBody) -> list[Effect]:
        """Deliver a proposal from the network, and return the resulting effects."""
        return self.give(ProposalReceived(body))

    def lock(self) -> ProposalBody:
        """Deliver the first proposal of ``b`` and a quorum of prevotes for it, and return the proposal."""
        body = proposal("b", R(1, 0))
        self.propose(body)
        self.hear(*(vote(name, R(1, 0), PREVOTE, body) for name in "bc"))
        return body

    def fire(self, kind: str) -> list[Effect]:
        """Fire the newest timer of the given kind, and return the resulting effects."""
        name = [name for name in self.timers if name.startswith(f"{kind}:")][-1]
        return self.give(TimerFired(name))

    def restarted(self, **changes: object) -> Bench:
        """Simulate a restart: return a new bench whose engine loads this bench's stored votes, proposals and locks."""
        durable = DurableVotes(
            votes=tuple(item for item, _ in self.disk_votes),
            proposals=tuple(self.disk_proposals),
            locks=tuple(lock for _, lock in self.disk_votes if lock is not None),
        )
        return replace(self, durable=durable, **changes)  # type: ignore[arg-type]


def only[E](effects: list[Effect], kind: type[E]) -> list[E]:
    """Return the effects of the given type."""
    return [effect for effect in effects if isinstance(effect, kind)]
