"""Detect a mistyped kind, which would otherwise just select no events, or have all actions of a run refused."""

from __future__ import annotations

import difflib
from collections.abc import Collection, Set

from agentworld.chain import MemoryChain
from agentworld.views import cached_description
from agentworld_client.query.names import Modules, judge_kind, mark_old_builds
from agentworld_client.query.ranges import Note, log_note
from agentworld_core.errors import NotFound
from agentworld_core.world.actions import payload_schemas_for
from agentworld_core.world.agent_keys import AGENT_REKEY
from agentworld_core.world.modules.governance import GOVERNANCE_KINDS
from agentworld_core.world.modules.output import kinds_of
from agentworld_core.world.modules.parsing import kind_matches
from agentworld_core.world.state import MAX_PROTOCOL_VERSION
from agentworld_core.world.tree import Tree

BUILT_IN_ACTION_KINDS = frozenset([*payload_schemas_for(MAX_PROTOCOL_VERSION), AGENT_REKEY, *GOVERNANCE_KINDS])


def check_action_kinds(chain: MemoryChain, kinds: Set[str]) -> None:
    """Report each kind of action that neither the kernel nor a module handles."""
    custom_kinds = kinds - BUILT_IN_ACTION_KINDS
    table = chain.identify_rules()[0] if custom_kinds else None
    for kind in sorted(custom_kinds):
        if table is None or not table.handles(kind):
            similar = difflib.get_close_matches(
                kind, [*BUILT_IN_ACTION_KINDS, *(table.action_kinds if table else ())], 1
            )
            hint = f"did you mean {similar[0]}?" if similar else "check the name in the @on() decorator of the rules"
            chain.reporter.report_mistake(NotFound(f"no module handles the action {kind}; {hint}"))


class EventKinds:
    """Checks the event kinds that a program queries against the kinds that its world can emit."""

    def __init__(self, chain: MemoryChain):
        self._chain = chain
        self._checked: set[str] = set()

    def check(self, kinds: Collection[str]) -> None:
        """Report each kind or pattern that has never occurred, and that neither the kernel nor a module emits."""
        for kind in kinds:
            if kind in self._checked:
                continue
            occurred = (kinds_of(event)[-1] for _, events, _ in self._chain.blocks for event in events)
            misnomer = judge_kind(kind, describe_modules(self._chain.state.tree), occurred=occurred)
            if misnomer is not None and misnomer.is_certain:
                self._chain.reporter.report_mistake(NotFound(misnomer.message))
                continue
            self._checked.add(kind)
            if misnomer is not None and not any(kind_matches(kind, name) for name in occurred):
                log_note(Note(misnomer.message))


def describe_modules(tree: Tree) -> Modules:
    """Return the descriptions of the active modules, for the functions that judge names."""
    return mark_old_builds(cached_description(tree)["modules"], tree)
