"""The blockchain of an in-process world: real signed blocks from a single validator, kept in memory."""

from __future__ import annotations

import asyncio
import dataclasses
import functools
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any

from agentworld.failures import Reporter, find_failures, find_limit_remedy
from agentworld_client.errors import VerificationFailed
from agentworld_client.rule_failures import RuleFailure
from agentworld_core.errors import AgentWorldError, InvalidField, WrongWorld
from agentworld_core.ledger.assembly import assemble_block
from agentworld_core.ledger.block import Execution, HeaderInput, execute
from agentworld_core.ledger.genesis import chain_from_genesis, genesis_state
from agentworld_core.ledger.pacing import BlockSizer
from agentworld_core.ledger.solo import certify_solo, solo_header
from agentworld_core.messages import ActionEnvelope, BlockBundle, Genesis, Receipt, WorldEvent
from agentworld_core.signing import Signer
from agentworld_core.world.actions import ActorCache, check_admission
from agentworld_core.world.kernel import replay_events
from agentworld_core.world.modules.module_table import ModuleTable, last_beat, open_table
from agentworld_core.world.modules.output import kinds_of
from agentworld_core.world.modules.parsing import kind_matches
from agentworld_core.world.modules.sandbox import Sandbox
from agentworld_core.world.state import BeatRecord, Record, read_rules
from agentworld_core.world.tree import Tree

_ENVELOPE_BYTES = 512  # an upper bound for the size of an action without its payload

Cause = tuple[Any, Receipt]
"""An action, which in a fast world may be unsigned, with its receipt."""


def select_events(events: Iterable[WorldEvent], is_wanted: Callable[[str], bool]) -> list[WorldEvent]:
    """Return the events that have a wanted kind. An event of a module has two."""
    return [event for event in events if any(map(is_wanted, kinds_of(event)))]


@functools.lru_cache(maxsize=64)
def match_kinds(patterns: tuple[str, ...]) -> Callable[[str], bool]:
    """Return a function that tells whether a kind matches one of the patterns. Without any, all kinds do."""
    return functools.lru_cache(1024)(lambda kind: any(kind_matches(pattern, kind) for pattern in patterns or ("*",)))


def identify_rules(tree: Tree) -> tuple[ModuleTable | None, int]:
    """Return the active modules and the protocol version, which determine the description of a world."""
    return open_table(tree), read_rules(tree)


class MemoryChain:
    """Produces and stores an in-process world's blocks, with their events and receipts, and the current state."""

    def __init__(self, genesis: Genesis, signer: Signer, sandbox: Sandbox | None, *, reporter: Reporter | None = None):
        self.genesis = genesis
        self.reporter = reporter or Reporter()
        self.state = chain_from_genesis(genesis, sandbox=sandbox)
        self.blocks: list[tuple[BlockBundle, tuple[WorldEvent, ...], tuple[Receipt, ...]]] = []
        self.rule_listeners: list[Callable[[], None]] = []
        """The functions to call after a block that changes the active modules or the protocol version."""
        self.cursors: dict[object, int] = {}
        """The next height of each open stream of events. A chain that drops old blocks keeps these."""
        self._signer = signer
        self._waiters: list[asyncio.Future[None]] = []
        self._replayed: tuple[int, Tree] | None = None

    def __getstate__(self) -> dict[str, Any]:
        # Tasks that wait for the next block belong to the original chain, so a copy starts without them.
        return {**vars(self), "_waiters": [], "rule_listeners": [], "cursors": {}, "_replayed": None}

    def state_at(self, height: int | None) -> Tree:
        """Return the state after the block at ``height``. None means the newest block, and 0 means the genesis.

        Keeping the state of every block would cost memory in all runs, so earlier states are rebuilt from the events.
        The last result is cached, so reading heights in ascending order replays each block only once. Raises
        InvalidField for a height that does not exist.
        """
        if height is None or height == self.state.height:
            return self.state.tree
        if not 0 <= height < self.state.height:
            raise InvalidField(f"must be from 0 to {self.state.height}", field="height", value=height)
        replayed = self._replayed
        if replayed is None or replayed[0] > height:
            replayed = 0, genesis_state(self.genesis)
        start, tree = replayed
        tree = replay_events(tree, (event for _, events, _ in self.blocks[start:height] for event in events))
        self._replayed = height, tree
        return tree

    def read_record[R: Record](self, kind: type[R], name: str = "", *, height: int | None = None) -> R | None:
        """Return a record of the state after the block at ``height``, or None if it does not exist."""
        return kind.read(self.state_at(height), name)

    def identify_rules(self) -> tuple[ModuleTable | None, int]:
        """Return the active modules and the protocol version."""
        return identify_rules(self.state.tree)

    def last_beat(self) -> BeatRecord | None:
        """Return the record that tells when the next beat is due, or None if no module subscribes to beats."""
        return last_beat(self.state.tree)

    def time_at(self, height: int) -> int:
        """Return the timestamp of a block."""
        return self.blocks[height - 1][0].block.timestamp_ms

    def actions_at(self, height: int) -> Sequence[Any]:
        """Return the actions of a block, which in a fast world may be unsigned."""
        return self.blocks[height - 1][0].batch.actions

    def bundle_at(self, height: int, actions: Iterable[Any]) -> BlockBundle:
        """Return a block with only some of its actions."""
        bundle = self.blocks[height - 1][0]
        return dataclasses.replace(bundle, batch=dataclasses.replace(bundle.batch, actions=tuple(actions)))

    def select(
        self, height: int, is_wanted: Callable[[str], bool], causes: list[Cause] | None = None
    ) -> list[WorldEvent]:
        """Return the events of a block that have a wanted kind. Their actions are added to ``causes``."""
        bundle, events, receipts = self.blocks[height - 1]
        selected = select_events(events, is_wanted)
        if selected and causes is not None:
            ids = {event.caused_by for event in selected}
            causes += [cause for cause in zip(bundle.batch.actions, receipts, strict=True) if cause[0].action_id in ids]
        return selected

    def refusal(self, action: ActionEnvelope, registering: Collection[str] = ()) -> AgentWorldError | None:
        """Return the error with which a gateway would reject an action immediately, or None if it would accept it.

        ``registering`` lists the agents whose registration is still waiting for a block.
        """
        try:
            check_admission(ActorCache(self.state.tree), action, register_pending=action.actor_id in registering)
        except AgentWorldError as error:
            return error
        return None

    def advance(self, actions: Sequence[ActionEnvelope], until: int) -> tuple[Receipt, ...]:
        """Commit a block for each beat before the time ``until``, and then the actions at that time."""
        while (beat := self.last_beat()) is not None and beat.due_ms < until:
            self.commit((), time_ms=max(beat.due_ms, self.state.time_ms))
        return self.commit(actions, time_ms=until)

    def commit(self, actions: Sequence[ActionEnvelope], *, time_ms: int) -> tuple[Receipt, ...]:
        """Commit the actions, split over several blocks if they exceed a block's limits, and return their receipts.

        A rule that fails causes an error, or a warning unless the world is strict. That happens only after the last
        block, so an error never leaves the actions partly committed.
        """
        for action in actions:
            if action.world_id != self.state.world_id:
                raise WrongWorld("the action belongs to a different world", field="world_id", value=action.world_id)
        # The size estimate lasts for one step only. Otherwise a world that was opened from an archive would split its
        # next step differently from the original.
        sizer = BlockSizer()
        receipts: tuple[Receipt, ...] = ()
        failures: list[RuleFailure] = []
        undelivered: list[tuple[str, str]] = []
        while True:
            execution = self._commit_block(actions[len(receipts) :], time_ms, sizer)
            receipts += execution.receipts
            failures += find_failures(self.blocks[-1][0], execution.events, execution.failure_places)
            undelivered += execution.undelivered
            if len(receipts) == len(actions):
                break
        self.reporter.report_failures(failures, receipts)
        self.reporter.report_undelivered(undelivered, receipts)
        return receipts

    def explain_replay_failure(self, sandbox: Sandbox | None) -> VerificationFailed | None:
        """Return an error that names the rules which ran natively, but fail when the blocks are replayed in a sandbox.

        Returns None if the replay matches, or if it differs for another reason.
        """
        chain = chain_from_genesis(self.genesis, sandbox=sandbox)
        for bundle, events, _ in self.blocks:
            execution = execute(chain, bundle.batch, HeaderInput.of(bundle.block))
            if execution.block.event_root != bundle.block.event_root:
                known = find_failures(bundle, events, {})
                replayed = find_failures(bundle, execution.events, execution.failure_places)
                failures = [failure for failure in replayed if failure not in known]
                return self._build_replay_error(failures) if failures else None
            chain = execution.chain_after(bundle.block)
        return None

    def _build_replay_error(self, failures: Sequence[RuleFailure]) -> VerificationFailed:
        message = (
            "the run cannot be replayed, because rules that ran in CPython without limits fail in WebAssembly: "
            + self.reporter.describe(failures)
        )
        error = VerificationFailed(message, height=failures[0].height, place="block.event_root")
        error.remedy = (
            find_limit_remedy(failures, self.state.tree) or "repeat the run without native=True to see the same failure"
        )
        return error

    def grown(self) -> asyncio.Future[None]:
        """Return a future that is completed when the next block is committed."""
        waiter = asyncio.get_running_loop().create_future()
        self._waiters.append(waiter)
        return waiter

    def _commit_block(self, actions: Sequence[ActionEnvelope], time_ms: int, sizer: BlockSizer) -> Execution:
        """Commit one block with as many of the actions as fit, and wake the tasks that wait for it."""
        header = solo_header(self.state, self._signer, time_ms=time_ms)
        # No clock is passed, so the blocks of an in-process world never depend on the speed of the machine.
        assembly = assemble_block(
            self.state, actions[: self._count_fitting(actions)][: sizer.limit], header, self._signer
        )
        sizer.record(assembly, waiting=len(actions))
        if assembly.failures:
            raise assembly.failures[0].error
        bundle, execution = certify_solo(self.state, assembly.block, assembly.batch, self._signer), assembly.execution
        before, self.state = self.state.tree, execution.chain_after(bundle.block)
        self.blocks.append((bundle, execution.events, execution.receipts))
        if self.rule_listeners and identify_rules(before) != identify_rules(self.state.tree):
            for listener in self.rule_listeners:
                listener()
        self._wake_waiters()
        return execution

    def _wake_waiters(self) -> None:
        waiters, self._waiters = self._waiters, []
        for waiter in waiters:
            if not waiter.done():
                waiter.set_result(None)

    def _count_fitting(self, actions: Sequence[ActionEnvelope]) -> int:
        """Return how many of the first actions fit into a block, which has limits and never has an action twice."""
        parameters, size, ids = self.state.parameters, 0, set[str]()
        for count, action in enumerate(actions):
            size += len(action.payload_cbor) + _ENVELOPE_BYTES
            if count == parameters.max_batch_actions or size > parameters.max_batch_bytes or action.action_id in ids:
                return count
            ids.add(action.action_id)
        return len(actions)
