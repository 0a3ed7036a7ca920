"""Replay the run of an in-process world in the kernel with the built modules, and find the first difference.

The replay is an ordinary signed chain from the same genesis. It splits a large step into several blocks, so heights,
event ids and the events that only mark a block are not compared. Neither is the text of a rule's failure, because
CPython and MicroPython word their errors differently.

A fast run has no fuel, so its program never learns that the default fuel limit is too low. A replay that differs is
therefore repeated from a genesis with the highest limit. The default is tried first, because the replay then has the
same state root as a run that is not fast. A loop may be endless only in the kernel, and would need hours to reach the
highest limit. The second replay is therefore abandoned once a step takes far longer than any step of the run did.
"""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Iterator, Sequence
from itertools import zip_longest
from typing import Any, ClassVar

from agentworld.chain import MemoryChain
from agentworld.failures import Reporter, describe_limit_remedy, exceeds_fuel_or_memory, find_limit_remedy
from agentworld.fast.actions import to_signed
from agentworld.fast.chain import FastChain
from agentworld.fast.encoding import read
from agentworld.progress import progress_bar
from agentworld_client.audit.export import ExportReport
from agentworld_client.description import description_of
from agentworld_client.events import module_state
from agentworld_client.rule_failures import RuleFailure
from agentworld_client.visibility import PlayerState
from agentworld_core.codec import decode_value, encode_nested
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, NotAvailable
from agentworld_core.ledger.deadline import Clock, Deadline, DeadlineExceeded, TimedSandbox
from agentworld_core.ledger.fork_state import agent_keys_of
from agentworld_core.messages import ActionEnvelope, Genesis, Receipt, WorldEvent
from agentworld_core.signing import Signer, add_signature
from agentworld_core.values import AS_GIVEN, EVENT_PAYLOAD
from agentworld_core.world.events import ACTION_REJECTED, NONCES_USED, STEP_STARTED
from agentworld_core.world.modules.apply import MODULE_CALL_FAILED, MODULE_EMITTED, MODULE_STATE_UPDATED
from agentworld_core.world.modules.fuel import (
    IN_PROCESS_FUEL_LIMIT,
    MAX_FUEL_LIMIT,
    MAX_LARGE_FUEL_LIMIT,
    fuel_limit_of,
    is_large,
)
from agentworld_core.world.modules.sandbox import Sandbox
from agentworld_core.world.modules.views import MAX_VIEW_FUEL
from agentworld_core.world.state import read_rules
from agentworld_core.world.tree import Tree
from agentworld_util.clock import monotonic_ms

_COMPARED_PREFIXES = (b"modstate/", b"row/", b"rows/", b"agent/", b"left/", b"near/", b"object/", b"nonce/", b"draws/")
_MAX_SHOWN_CHARACTERS = 200
MIN_STEP_MS = 15_000
MAX_SLOWDOWN = 200
"""How many times slower than the fast mode the kernel may be in the second replay. It is usually 5 to 15 times."""
_CLOCK = Clock(wall_ms=monotonic_ms, cpu_ms=lambda: time.process_time_ns() // 1_000_000)


class RunDiffers(AgentWorldError):
    """The kernel computes another result than the run that ``World.verify`` has replayed.

    ``height`` is the block of the run in which the first difference occurs.
    """

    code: ClassVar[str] = "run_differs"

    def __init__(self, message: str, *, height: int, remedy: str):
        super().__init__(message, remedy=remedy)
        self.height = height


@dataclass(frozen=True, kw_only=True)
class Verification:
    """The summary of a run that the kernel has confirmed.

    ``actions`` is the number of replayed actions. ``height`` and ``state_root`` are those of the signed replay, which
    can have more blocks than the run. ``archive`` describes the exported file, if there is one.
    """

    actions: int
    height: int
    state_root: str
    archive: ExportReport | None = None


class _Collector(Reporter):
    """Collects the failures of the replay. The run has already reported those that it had too."""

    def __init__(self) -> None:
        super().__init__()
        self.failures: list[RuleFailure] = []

    def report_failures(self, failures: Sequence[RuleFailure], receipts: Sequence[Receipt]) -> None:  # noqa: ARG002
        self.failures += failures

    def report_undelivered(self, undelivered: Sequence[tuple[str, str]], receipts: Sequence[Receipt]) -> None:
        """Do nothing, because undelivered events are no difference by themselves."""


def replay(
    run: MemoryChain, signer: Signer, engine: Sandbox | None, *, progress: bool, governor: Signer | None = None
) -> MemoryChain:
    """Execute the actions of a run in a new signed chain, and return it. Raises RunDiffers at the first difference.

    ``governor`` has signed the genesis. Without it, the fuel limit is never raised.
    """
    if isinstance(run, FastChain) and not run.record:
        raise NotAvailable("a world with record=False cannot be verified", remedy="repeat the run with record=True")
    try:
        return _replay_from(run.genesis, run, signer, engine, progress=progress)
    except RunDiffers as error:
        # The cause may be a limit even if no failure is reported: rules that exceed it together are retried one by one.
        if governor is None or not isinstance(run, FastChain) or fuel_limit_of(run.state.tree) != IN_PROCESS_FUEL_LIMIT:
            raise
        first_error, step_ms = error, MIN_STEP_MS + round(MAX_SLOWDOWN * 1000 * run.slowest_block_seconds)
    parameters = dataclasses.replace(run.genesis.parameters, fuel_limit=MAX_LARGE_FUEL_LIMIT)
    genesis = add_signature(dataclasses.replace(run.genesis, parameters=parameters, signatures=()), governor)
    try:
        return _replay_from(genesis, run, signer, engine, progress=progress, step_ms=step_ms)
    except DeadlineExceeded:
        raise first_error from None


def _replay_from(
    genesis: Genesis,
    run: MemoryChain,
    signer: Signer,
    engine: Sandbox | None,
    *,
    progress: bool,
    step_ms: int | None = None,
) -> MemoryChain:
    """Replay a run from a genesis. Raises DeadlineExceeded if the modules need more than ``step_ms`` for one step."""
    collector = _Collector()
    timed = None if engine is None or step_ms is None else TimedSandbox(engine)
    kernel = MemoryChain(genesis, signer, timed or engine, reporter=collector)
    for bundle, events, receipts in progress_bar(run.blocks, "blocks") if progress else run.blocks:
        height, first_block = bundle.block.height, len(kernel.blocks)
        actions = [*map(to_signed, run.actions_at(height))]
        collector.failures = []
        if timed is not None and step_ms is not None:
            timed.deadline = Deadline(_CLOCK, step_ms, min_cpu_ms=step_ms)
        replayed_receipts = kernel.commit(actions, time_ms=bundle.block.timestamp_ms)
        replayed_events = [event for _, block_events, _ in kernel.blocks[first_block:] for event in block_events]
        ours, theirs = _outline(actions, receipts, events), _outline(actions, replayed_receipts, replayed_events)
        for (action, our_steps), (_, their_steps) in zip(ours, theirs, strict=True):
            if difference := _compare_steps(our_steps, their_steps):
                action_id = "" if action is None else action.action_id
                failures = [failure for failure in collector.failures if failure.action_id == action_id]
                place = "before the actions" if action is None else f"in {action.action_kind} of {action.actor_id}"
                limit_remedy = find_limit_remedy(failures, kernel.state.tree)
                raise _build_error(run, height, f"{place}, {difference}", failures, limit_remedy=limit_remedy)
    kernel.state = dataclasses.replace(kernel.state, sandbox=engine)
    if difference := _compare_states(run, kernel):
        raise _build_error(run, run.state.height, difference, [])
    _check_views(run, kernel)
    return kernel


_Step = tuple[str, Any]
"""One comparable part of an outcome: its name, such as ``the result``, and its value."""


def _outline(
    actions: Sequence[ActionEnvelope], receipts: Sequence[Receipt], events: Sequence[WorldEvent]
) -> Iterator[tuple[ActionEnvelope | None, list[_Step]]]:
    """Yield what happened before the actions of a block, and then each action with its outcome."""
    by_id = {event.event_id: event for event in events if event.kind not in (STEP_STARTED, NONCES_USED)}
    outcomes: list[tuple[ActionEnvelope | None, list[_Step]]] = []
    for action, receipt in zip(actions, receipts, strict=True):
        message = "" if receipt.code == "rule_failed" else f": {receipt.message}"
        steps: list[_Step] = [
            ("the outcome", "accepted" if receipt.ok else f"refused ({receipt.code}){message}"),
            ("the result", receipt.results),
        ]
        event_ids = range(receipt.first_event_id, receipt.first_event_id + receipt.event_count)
        outcomes.append((action, steps + [_step_of(by_id.pop(event_id)) for event_id in event_ids]))
    yield None, [_step_of(event) for event in by_id.values()]
    yield from outcomes


def _step_of(event: WorldEvent) -> _Step:
    """Return the part of an event that must be the same in the replay."""
    payload: Any = event.payload
    fields = {name: value for name, value in payload.items() if name != "trace_id"}
    if event.kind == MODULE_EMITTED:
        return f"the event {payload['kind']} of {payload['module_id']}", payload["payload"]
    if event.kind == MODULE_STATE_UPDATED:
        return f"the new state of {payload['module_id']}", module_state(payload["state"])
    if event.kind == MODULE_CALL_FAILED:
        return f"a failure of {payload['module_id']}", payload["code"]
    if event.kind == ACTION_REJECTED:
        del fields["reason"]  # the outcome has it
    # The order of the kernel's own fields is no difference, because a block has them sorted.
    return f"the event {event.kind}", read(encode_nested(fields, EVENT_PAYLOAD))


def _compare_steps(ours: list[_Step], theirs: list[_Step]) -> str:
    """Describe the first difference between two outcomes, or return an empty string."""
    for (name, value), (their_name, their_value) in zip_longest(ours, theirs, fillvalue=("nothing more", None)):
        if name != their_name:
            return f"this run has {name}, but the kernel has {their_name}"
        if not _is_same(value, their_value):
            return _describe(name, value, their_value)
    return ""


def _compare_states(run: MemoryChain, kernel: MemoryChain) -> str:
    """Describe the first difference between two current states, or return an empty string."""
    for prefix in _COMPARED_PREFIXES:
        ours, theirs = (dict(chain.state.tree.items(prefix)) for chain in (run, kernel))
        for key in sorted(ours.keys() | theirs.keys()):
            if ours.get(key) != theirs.get(key):
                values = [decode_value(side[key]) if key in side else None for side in (ours, theirs)]
                return _describe(f"the state key {key.decode()}", *values)
    return ""


def _check_views(run: MemoryChain, kernel: MemoryChain) -> None:
    """Raise RunDiffers if an agent's current view differs. Views are in no block, so equal states do not prove this."""
    description = description_of(kernel.state.tree)
    if not any(module.get("view") for module in description["modules"].values()):
        return
    ours, theirs = (PlayerState.of(chain.state.tree, chain.state.sandbox, description) for chain in (run, kernel))
    for agent_id in agent_keys_of(kernel.state.tree):
        theirs.failures.clear()
        our_views, their_views = (state.view(agent_id)["views"] for state in (ours, theirs))
        if _is_same(our_views, their_views):
            continue
        difference = _describe(f"the view of {agent_id}", our_views, their_views)
        failures = {module_id: text for module_id, text in theirs.failures.items() if module_id in our_views}
        for module_id, text in failures.items():
            difference += f"\nIn the kernel, the view of {module_id} fails with {text}"
        error = _build_error(run, run.state.height, difference, [])
        if any(exceeds_fuel_or_memory(text.partition(":")[0], text) for text in failures.values()):
            error.remedy = _describe_view_remedy(kernel.state.tree)
        raise error


def _describe_view_remedy(tree: Tree) -> str:
    if is_large(fuel_limit_of(tree), read_rules(tree)):
        return describe_limit_remedy(tree)
    return f"a view has at most {MAX_VIEW_FUEL:_} fuel; do less in it, or pass a fuel_limit above {MAX_FUEL_LIMIT:_}"


def _is_same(value: Any, other: Any) -> bool:
    """Compare two values by their encoding, because ``==`` takes True for 1, and ignores the order of a dict."""
    return encode_nested(value, AS_GIVEN) == encode_nested(other, AS_GIVEN)


def _describe(name: str, ours: Any, theirs: Any) -> str:
    """Describe two different values by the first item in which they differ."""
    path = ""
    while type(ours) is type(theirs) and isinstance(ours, dict | list | tuple):
        if not isinstance(ours, dict):
            if len(ours) != len(theirs):
                break
            ours, theirs = dict(enumerate(ours)), dict(enumerate(theirs))
        key = next((key for key in ours | theirs if not _is_same(ours.get(key), theirs.get(key))), None)
        if key is None:
            if ours.keys() == theirs.keys():
                name, ours, theirs = f"the order of the keys in {name}", list(ours), list(theirs)
            break
        path += f"[{key!r}]"
        ours, theirs = ours.get(key), theirs.get(key)
    shown = [repr(value)[:_MAX_SHOWN_CHARACTERS] for value in (ours, theirs)]
    return f"{name}{f' at {path}' if path else ''} is {shown[0]} in this run, but {shown[1]} in the kernel"


def _build_error(
    run: MemoryChain, height: int, difference: str, failures: Sequence[RuleFailure], *, limit_remedy: str | None = None
) -> RunDiffers:
    """Return the error for a difference, with its likely cause. ``failures`` are those of the replay at that place."""
    message = f"at height {height}, {difference}"
    if failures:
        message += f"\nIn the kernel, {run.reporter.describe(failures)}"
    if limit_remedy:
        remedy = limit_remedy
    else:
        remedy = (
            "check that the rules keep no data between calls outside the state and rows, and that they depend neither "
            "on the text of an exception, nor on the ids of events, nor on how a step is split into blocks. "
            "Otherwise the two interpreters differ; see 'Differences from CPython' in docs/reference/modules.md"
        )
    return RunDiffers(message, height=height, remedy=remedy)
