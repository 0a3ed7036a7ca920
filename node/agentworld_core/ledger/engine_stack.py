"""Find out whether a replay differs from a block because of the engine's stack.

Before protocol version 6, a recursion ends when the engine's own stack is full. That depth depends on the machine code,
and so on the CPU architecture and the version of the engine. The block records the overflow as a ``trap`` without text,
like a few other traps. A replay can therefore be sure only of its own overflows. In no case is the block proven valid.
"""

from __future__ import annotations

import dataclasses
from collections import Counter
from collections.abc import Sequence
from itertools import zip_longest

from agentworld_core.dataclass import dataclass
from agentworld_core.ids import is_id
from agentworld_core.ledger.block import Execution, HeaderInput, execute
from agentworld_core.ledger.chain import ChainState
from agentworld_core.messages import BlockBundle, WorldEvent
from agentworld_core.world.modules.apply import MODULE_CALL_FAILED, STEP_BEAT
from agentworld_core.world.modules.sandbox import CallFailed, CallResult, ModuleCall, Sandbox, SandboxWrapper
from agentworld_core.world.state import INSTRUMENTED_CODE, read_rules


@dataclass(frozen=True, kw_only=True)
class StackDifference:
    """A call that has overflowed the engine's stack, or may have, on only one side.

    ``side`` is ``replay`` or ``block``. ``trigger`` is ``action``, ``beat``, or ``step`` for another event of the block
    itself. ``engine`` has run the replay. ``archive_engine`` has exported the archive, and is empty if unknown.
    """

    side: str
    module_id: str
    trigger: str
    action_id: str
    engine: str
    archive_engine: str = ""

    def __str__(self) -> str:
        trigger = f"action {self.action_id}" if self.action_id else f"the {self.trigger}"
        if self.side == "replay":
            finding = f"module {self.module_id} overflowed the engine's stack in {trigger} during this replay"
        else:
            finding = (
                f"the block records a trap without text for module {self.module_id} in {trigger}, as after an overflow"
                " of the engine's stack, but this replay gives another result"
            )
        exported = f", and the archive was exported with {self.archive_engine}" if self.archive_engine else ""
        return (
            f"{finding}. Before protocol version 6, the depth of a recursion depends on the engine, so the history may"
            f" be honest. This machine has {self.engine}{exported}. Replay it with the CPU architecture and the version"
            " of agent-world that the validators had"
        )


class DiagnosticReplay:
    """Another execution of a block that did not match, which notes the calls that overflow the engine's stack."""

    def __init__(self, chain: ChainState, bundle: BlockBundle):
        self._overflows: list[ModuleCall] = []
        self.depends_on_engine = read_rules(chain.tree) < INSTRUMENTED_CODE
        if chain.sandbox is not None:
            chain = dataclasses.replace(chain, sandbox=_RecordingSandbox(chain.sandbox, self._overflows))
        block = bundle.block
        self.execution: Execution = execute(chain, bundle.batch, HeaderInput.of(block), action_root=block.action_root)

    def compare(self, stated: Sequence[WorldEvent] | None, *, engine: str) -> StackDifference | None:
        """Return the overflow that explains the first difference from the block's events, or None if there is none.

        If the block's events are not available, pass None to get the first overflow of this replay.
        """
        if not self.depends_on_engine:
            return None
        executed = self.execution.events
        executed_traps, stated_traps = _count_traps(executed), _count_traps(stated or ())
        suspects = [("replay", *trap) for trap in executed_traps - stated_traps if self._has_overflowed(trap[0])]
        suspects += [("block", *trap) for trap in stated_traps - executed_traps]
        if stated is not None:
            # A later overflow may be only a consequence of the first difference.
            pair = next((pair for pair in zip_longest(stated, executed) if pair[0] != pair[1]), ())
            causes = [event.caused_by for event in pair if event is not None]
            suspects = [suspect for suspect in suspects if suspect[1] in causes]
        if not suspects:
            return None
        side, action_id, module_id = suspects[0]
        own_trigger = "beat" if any(event.kind == STEP_BEAT for event in executed) else "step"
        trigger = "action" if action_id else own_trigger
        return StackDifference(side=side, module_id=module_id, trigger=trigger, action_id=action_id, engine=engine)

    def _has_overflowed(self, action_id: str) -> bool:
        # The input of a call has the ID of its action, or of the action that caused its event.
        return any(action_id.encode() in call.input for call in self._overflows)


def _count_traps(events: Sequence[WorldEvent]) -> Counter[tuple[str, str]]:
    """Count the traps without text, by the ID of the action (empty for the block itself) and of the module."""
    return Counter(
        (event.caused_by, str(event.payload["module_id"]))
        for event in events
        if event.kind == MODULE_CALL_FAILED
        and isinstance(event.payload, dict)
        and is_id(event.payload.get("module_id"))
        and event.payload.get("code") == "trap"
        and not event.payload.get("detail")
    )


class _RecordingSandbox(SandboxWrapper):
    """A sandbox wrapper that appends the calls that overflow the engine's stack to a list."""

    def __init__(self, sandbox: Sandbox, overflows: list[ModuleCall]):
        super().__init__(sandbox)
        self._overflows = overflows

    def call(self, call: ModuleCall) -> CallResult:
        try:
            return self._sandbox.call(call)
        except CallFailed as error:
            if error.overflowed_engine_stack:
                self._overflows.append(call)
            raise
