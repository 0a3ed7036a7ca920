"""Detect a mistyped kind, which would otherwise just select no events, or have all actions of a run refused."""

from __future__ import annotations

import difflib
from collections.abc import Collection, Set

from agentworld.chain import MemoryChain
from agentworld_client.description import description_of
from agentworld_core.world.actions import payload_schemas_for
from agentworld_core.world.agent_keys import AGENT_REKEY
from agentworld_core.world.events import EVENT_KINDS
from agentworld_core.world.modules.governance import GOVERNANCE_KINDS
from agentworld_core.world.modules.isolation import RULE_ENTRY
from agentworld_core.world.modules.module_table import open_table
from agentworld_core.world.modules.output import is_kernel_kind, kinds_of
from agentworld_core.world.modules.parsing import kind_matches
from agentworld_core.world.state import MAX_PROTOCOL_VERSION

BUILT_IN_ACTION_KINDS = frozenset([*payload_schemas_for(MAX_PROTOCOL_VERSION), AGENT_REKEY, *GOVERNANCE_KINDS])


def check_action_kinds(chain: MemoryChain, kinds: Set[str]) -> None:
    """Report each kind of action that neither the kernel nor a module handles."""
    custom_kinds = kinds - BUILT_IN_ACTION_KINDS
    table = open_table(chain.state.tree) if custom_kinds else None
    for kind in sorted(custom_kinds):
        if table is None or not table.handles(kind):
            similar = difflib.get_close_matches(
                kind, [*BUILT_IN_ACTION_KINDS, *(table.action_kinds if table else ())], 1
            )
            hint = f"did you mean {similar[0]}?" if similar else "check the name in the @on() decorator of the rules"
            chain.reporter.report_unknown_name(f"no module handles the action {kind}; {hint}")


class EventKinds:
    """Checks the event kinds that a program queries against the kinds that its world can emit."""

    def __init__(self, chain: MemoryChain):
        self._chain = chain
        self._valid: set[str] = set()

    def check(self, kinds: Collection[str]) -> None:
        """Report each kind or pattern that has never occurred, and that neither the kernel nor a module emits."""
        for kind in kinds:
            if kind in self._valid:
                continue
            known = self._find_alternatives(kind)
            if known is None:
                self._valid.add(kind)
                continue
            similar = difflib.get_close_matches(kind, known, 1)
            hint = f"did you mean {similar[0]}?" if similar else "check the name in the emit() call of the rules"
            self._chain.reporter.report_unknown_name(f"no module emits the event {kind}; {hint}")

    def _find_alternatives(self, kind: str) -> set[str] | None:
        """Return all known event kinds if ``kind`` cannot occur in this world, or None if it may occur."""
        if any(kind_matches(kind, name) for name in EVENT_KINDS):
            return None
        known = set(EVENT_KINDS)
        if is_kernel_kind(kind) and not kind.endswith("*"):
            return known  # no module may emit it
        table = open_table(self._chain.state.tree)
        descriptions = description_of(self._chain.state.tree)["modules"]
        for manifest in table.modules if table else ():
            module = descriptions[manifest.module_id]
            if "rows" in module and RULE_ENTRY not in manifest.exports:
                return None  # version 0.1.0 built it, and did not note whether its list of events is complete
            # A module can emit anything if it computes the names of its events, or if it has no description.
            if module.get("more_events") or not ("rows" in module or module["events"]):
                return None
            known.update(module["events"])
        if any(kind_matches(kind, name) for name in known):
            return None
        known.update(kinds_of(event)[-1] for _, events, _ in self._chain.blocks for event in events)
        return None if any(kind_matches(kind, name) for name in known) else known
