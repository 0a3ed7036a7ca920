"""Execution reports, in which a validator tells its peers how it executes a block that the validators disagree about.

A report holds two digests for each action. The *in-order* digest covers the block up to and including the action, and
shows where the validators part. It cannot show which later actions are at fault, because they run on states that
already differ. Each action is therefore also executed *alone* on the parent state, at a time before the beat (the
periodic timer event). One report then finds many disputed actions, and blames none that merely follows them.

A report is not part of the ledger, and changes no result.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from typing import Annotated

from agentworld_core.codec import Hash, bytes_up_to, encode, message, text_up_to
from agentworld_core.hashing import content_id
from agentworld_core.ledger.assembly import time_before_beat
from agentworld_core.ledger.block import Execution, HeaderInput, block_hash_of, execute, stopped_before
from agentworld_core.ledger.chain import ChainState, governance_of
from agentworld_core.messages import ActionBatch, ActionEnvelope, WorldBlock
from agentworld_core.world.events import RULES_CHANGED
from agentworld_core.world.kernel import StepInput, step
from agentworld_core.world.modules.apply import MANIFEST_UPDATED
from agentworld_core.world.modules.sandbox import Sandbox

DIGEST_BYTES = 16
FAILED = bytes(DIGEST_BYTES)
"""The digest of an execution that ended with a fault of the node. It agrees with no digest, not even with itself."""
MAX_REPORTED_ACTIONS = 4096
MAX_ENGINE_LENGTH = 64
ALONE_BUDGET_MS = 1000
"""The time after which a validator starts no further execution of a single action. The others remain unknown."""

Engine = Annotated[str, text_up_to(MAX_ENGINE_LENGTH)]
_Digest = Annotated[bytes, bytes_up_to(DIGEST_BYTES)]
_Digests = Annotated[bytes, bytes_up_to(MAX_REPORTED_ACTIONS * DIGEST_BYTES)]


@message(82, "execution_report")
class ExecutionReport:
    """A validator's results for a proposed block, as digests of 16 bytes. Zero bytes mean that the execution failed."""

    block_hash: Hash  #: the proposed block
    engine: Engine  #: the version of the validator's WebAssembly engine, and its CPU architecture
    result: _Digest  #: the whole block
    start: _Digest  #: the events before the first action, which include the beat
    in_order: _Digests  #: for each action, the block up to its end; the list ends early where the execution failed
    baseline: _Digest  #: a block without actions, at a time before the beat
    alone: _Digests  #: for each action, that block with only this action; the list may end early


def in_order_digest(report: ExecutionReport, position: int) -> bytes:
    """Return the digest of the block up to the end of an action, or no bytes if it is unknown."""
    digest = _digest_at(report.in_order, position)
    return FAILED if not digest and report.result == FAILED else digest


def alone_digest(report: ExecutionReport, position: int) -> bytes:
    """Return the digest of an action that was executed alone, or no bytes if it is unknown."""
    return _digest_at(report.alone, position)


def create_report(
    chain: ChainState, block: WorldBlock, *, batch: ActionBatch, engine: str, now_ms: Callable[[], int]
) -> ExecutionReport:
    """Execute a proposed block and each of its actions, and return the digests. The block's own roots are ignored.

    An exception becomes the digest ``FAILED``. The validation of the block has logged it already.
    """
    execution = _execute_longest_prefix(chain, block, batch)
    result, start, in_order = FAILED, FAILED, []
    if execution is not None:
        start, *in_order = _digest_in_order(execution)
        if len(in_order) == len(batch.actions):
            result = _digest([encode(execution.block)])
    time_ms = time_before_beat(chain, block.timestamp_ms)
    stopped_ms = stopped_before(chain, time_ms, ran_ms=block.timestamp_ms - chain.time_ms - batch.stopped_ms)
    baseline = _execute_alone(chain, (), time_ms, stopped_ms)
    alone: list[bytes] = []
    if baseline != FAILED:
        end_ms = now_ms() + ALONE_BUDGET_MS
        for action in batch.actions[:MAX_REPORTED_ACTIONS]:
            alone.append(_execute_alone(chain, (action,), time_ms, stopped_ms))
            if now_ms() >= end_ms:
                break
    return ExecutionReport(
        block_hash=block_hash_of(block),
        engine=engine[:MAX_ENGINE_LENGTH],
        result=result,
        start=start,
        in_order=b"".join(in_order[:MAX_REPORTED_ACTIONS]),
        baseline=baseline,
        alone=b"".join(alone),
    )


class _ActionCounter:
    """A step monitor that counts the executed actions, to locate an exception."""

    done = 0

    def start(self, sandbox: Sandbox | None) -> Sandbox | None:
        return sandbox

    def progress(self, done: int, *, exhausted: bool) -> None:  # noqa: ARG002
        self.done = done


def _execute_longest_prefix(chain: ChainState, block: WorldBlock, batch: ActionBatch) -> Execution | None:
    """Execute a block up to the action that raises an exception. Return None if it fails even without actions."""
    header, count = HeaderInput.of(block), len(batch.actions)
    while True:
        counter, prefix = _ActionCounter(), replace(batch, actions=batch.actions[:count])
        try:
            return execute(chain, prefix, header, action_root=block.action_root, monitor=counter)
        except Exception:  # noqa: BLE001 - the report states the failure
            if count == 0:
                return None
            # If a shortened block fails too, halving bounds the number of executions.
            is_located = counter.done < count == len(batch.actions)
            count = counter.done if is_located else min(counter.done, count // 2)


def _digest_in_order(execution: Execution) -> list[bytes]:
    """Return the digest of the events before the first action, followed by one cumulative digest for each action."""
    events, receipts = execution.events, execution.receipts
    first_id = events[0].event_id
    before = events[: receipts[0].first_event_id - first_id] if receipts else events
    # An upgrade emits its events after the actions. They must not count here if a failure has left no actions.
    digests = [_digest(encode(event) for event in before if event.kind not in (RULES_CHANGED, MANIFEST_UPDATED))]
    for receipt in receipts:
        first = receipt.first_event_id - first_id
        digests.append(
            _digest([digests[-1], encode(receipt), *map(encode, events[first : first + receipt.event_count])])
        )
    return digests


def _execute_alone(chain: ChainState, actions: Sequence[ActionEnvelope], time_ms: int, stopped_ms: int) -> bytes:
    """Return the digest of a step on the chain's head. It takes no snapshot, which would be slow."""
    step_input = StepInput(
        height=chain.next_height,
        time_ms=time_ms,
        stopped_ms=stopped_ms,
        prev_block_hash=chain.block_hash,
        actions=actions,
        governance=governance_of(chain.directory_at(chain.next_height)),
    )
    try:
        result = step(chain.tree, step_input, chain.sandbox)
        return _digest([result.tree.root.encode(), *map(encode, result.receipts), *map(encode, result.events)])
    except Exception:  # noqa: BLE001 - the report states the failure
        return FAILED


def _digest(parts: Iterable[bytes]) -> bytes:
    return bytes.fromhex(content_id(b"".join(parts)))[:DIGEST_BYTES]


def _digest_at(digests: bytes, position: int) -> bytes:
    return digests[position * DIGEST_BYTES : (position + 1) * DIGEST_BYTES]
