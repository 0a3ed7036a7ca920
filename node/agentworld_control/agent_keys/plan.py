"""Decide the next governance actions that bring the AgentKeys of a world into effect. Nothing here does I/O.

Every applied proposal invalidates the other open ones, so all pending changes share as few proposals as possible. A
proposal by any author is advanced if it consists only of pending changes. If another party's proposal also contains
other changes, the common ones are proposed separately. Parties therefore need not apply the same set of AgentKeys.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

from agentworld_control import conditions as reasons
from agentworld_control.agent_keys.ledger import AgentView
from agentworld_control.agent_keys.requests import Request
from agentworld_control.proposals.ledger import GovernanceView, Proposal
from agentworld_control.proposals.plan import (
    Action,
    Helper,
    Instructions,
    advance,
    attempt_fingerprint,
    build_instructions,
    can_be_applied,
    describe_open_limit,
    dry_run_errors,
    dry_run_warning,
    has_our_signature,
    is_ours,
    is_vetoed,
    supersede,
)
from agentworld_core.codec import Value
from agentworld_core.dataclass import dataclass
from agentworld_core.world.modules.governance import MAX_OPEN_PROPOSALS, PROPOSAL_CREATE
from agentworld_core.world.modules.key_assignments import MAX_ASSIGNMENTS
from agentworld_core.world.modules.state_records import APPLIED, ProposalRecord

HELPER_PREFIX = "keys-"
"""Starts the IDs of our helpers. They differ from those that deploy modules, so that the two never share a nonce."""
MAX_OWN_PROPOSALS = 8
"""The number of our proposals that may wait for signatures. The rest of the world's limit is left for modules."""

CHANGE = "agent_keys"
CHANGES_FILE = "agent-keys.json"
"""The file from which the holder of an offline key creates a proposal."""

_REUSE_WARNING = "has used this key before"
"""A part of the kernel's warning, which has no code. Its wording is fixed, because it is hashed into blocks."""

_Entries = Mapping[str, Value]
"""The content of the change ``agent_keys``: a public key or None, by agent ID."""


@dataclass(frozen=True, kw_only=True)
class KeyChange(Instructions):
    """The state of a request. ``request`` includes the progress that the status must keep."""

    reason: str
    request: Request
    agent: AgentView
    detail: str = ""  #: the cause of a refusal or rejection
    reuse_warning: str = ""  #: the dry run's warning that the agent has had the key before

    @property
    def is_done(self) -> bool:
        """Whether the change is in effect."""
        return self.reason in (reasons.KEY_ASSIGNED, reasons.AGENT_BANNED)

    @property
    def is_pending(self) -> bool:
        """Whether the change is still to be made: it is neither in effect, nor overridden, nor rejected."""
        return not self.is_done and self.reason not in (reasons.DRIFTED, reasons.PROPOSAL_REJECTED)

    @property
    def done_height(self) -> int | None:
        """The height at which the change came into effect, or None if it is not in effect."""
        return self.request.since_height if self.is_done else None


@dataclass(frozen=True)
class Plan:
    """The state of each request by agent ID, and the actions to submit next with their fingerprint."""

    changes: dict[str, KeyChange]
    actions: Sequence[Action] = ()
    attempt: str = ""


def classify(request: Request, agent: AgentView, *, followed: ProposalRecord | None) -> KeyChange:
    """Return the state of a request without regard to open proposals. ``followed`` has the number of its proposal."""
    if followed is not None and followed.tick != request.proposal_height:
        followed = None
    state = KeyChange(reason=reasons.DEPLOYING, request=request, agent=agent)
    warning = "" if followed is None else dry_run_warning(followed, f"changes.{CHANGE}.{request.agent_id}")
    if _REUSE_WARNING in warning:
        state = replace(state, reuse_warning=warning)
    was_applied = followed is not None and followed.state == APPLIED
    decided_height = 0 if agent.key is None else agent.key.height
    if agent.fulfills(request):
        request = replace(request, since_height=decided_height)
        if not was_applied:
            request = replace(request, proposal=0, proposal_height=0)
        reason = reasons.AGENT_BANNED if request.public_key is None else reasons.KEY_ASSIGNED
        return replace(state, reason=reason, request=request)
    # After a restore to a height before the change, the latest decision is an earlier one.
    is_overridden = request.since_height is not None and request.since_height < decided_height
    if is_overridden or was_applied:
        return replace(state, reason=reasons.DRIFTED)
    if followed is not None and is_vetoed(followed):
        return replace(state, reason=reasons.PROPOSAL_REJECTED, detail=followed.reason)
    return replace(state, request=replace(request, since_height=None))


def plan_assignments(
    states: Sequence[KeyChange],
    view: GovernanceView,
    *,
    helpers: Sequence[Helper],
    refusals: Mapping[str, str],
    revision: str,
) -> Plan:
    """Plan the actions for the next block.

    ``refusals`` has the error of each refused attempt, by its fingerprint. They are retried if ``revision`` changes.
    """
    pending = [state.request for state in states if state.is_pending]
    planner = _Planner(pending, view, [helper for helper in helpers if helper.key_id in view.governance.key_ids])
    changes = {state.request.agent_id: state for state in states}
    changes |= {request.agent_id: planner.describe(changes[request.agent_id]) for request in pending}
    for actions, entries in planner.candidates():
        attempt = attempt_fingerprint(view, actions, [revision])
        if attempt not in refusals:
            for agent_id in planner.wanted:
                old = changes[agent_id]
                if old.reason == reasons.SIGNATURES_MISSING:
                    changes[agent_id] = KeyChange(reason=reasons.DEPLOYING, request=old.request, agent=old.agent)
            return Plan(changes, actions, attempt)
        for agent_id in entries:
            changes[agent_id] = replace(changes[agent_id], reason=reasons.DEPLOYMENT_REFUSED, detail=refusals[attempt])
    return Plan(changes)


class _Planner:
    """Relates the open proposals to the requests that are not in effect yet."""

    def __init__(self, pending: Sequence[Request], view: GovernanceView, helpers: Sequence[Helper]):
        self._view, self._helpers = view, helpers
        self._proposals = _key_proposals(view)
        applicable = [item for item in self._proposals if can_be_applied(item, view)]
        # A failed proposal stays open as the record of its errors, and its other entries are proposed again.
        self._failures = {
            request.agent_id: (item, error)
            for item in applicable
            for request in pending
            if item.number == request.proposal
            and (error := dry_run_errors(item.record).get(f"changes.{CHANGE}.{request.agent_id}"))
        }
        self.wanted: _Entries = {
            item.agent_id: item.public_key for item in pending if item.agent_id not in self._failures
        }
        self._viable = [item for item in applicable if not dry_run_errors(item.record)]
        self._acceptable = [item for item in self._viable if self._common(item) == _entries(item)]

    def describe(self, state: KeyChange) -> KeyChange:
        """Return the state of a pending request for the case that our helpers can do nothing more."""
        request = state.request
        if request.agent_id in self._failures:
            return replace(state, reason=reasons.DRY_RUN_FAILED, detail=self._failures[request.agent_id][1])
        containing = [item for item in self._acceptable if request.agent_id in _entries(item)]
        proposal = max(containing, key=lambda item: len(item.record.approvals), default=None)
        if proposal is not None:
            request = replace(request, proposal=proposal.number, proposal_height=proposal.record.tick)
        else:
            request = replace(request, proposal=0, proposal_height=0)
        state = replace(state, request=request)
        if proposal is None and self._view.open_count >= MAX_OPEN_PROPOSALS:
            return replace(state, reason=reasons.DEPLOYMENT_REFUSED, detail=describe_open_limit(self._view))
        command = f"proposal create {CHANGES_FILE}"
        instructions = build_instructions(proposal, self._view, create_command=command, can_apply=bool(self._helpers))
        return replace(state, reason=reasons.SIGNATURES_MISSING, **vars(instructions))

    def candidates(self) -> Iterator[tuple[list[Action], _Entries]]:
        """Yield the possible next steps, the most urgent first, each with the entries that depend on it."""
        if not self._helpers:
            return
        kept = [*self._acceptable, *(proposal for proposal, _ in self._failures.values())]
        # Our signature would otherwise still count after the AgentKey was edited or deleted.
        if obsolete := [item for item in self._proposals if item not in kept and self._has_our_signature(item)]:
            yield [supersede(item, self._helpers[0]) for item in obsolete], {}
        for proposal in self._acceptable:
            if actions := advance(proposal, self._view, helpers=self._helpers):
                yield actions, _entries(proposal)
        yield from self._new_proposals()

    def _new_proposals(self) -> Iterator[tuple[list[Action], _Entries]]:
        proposed = [_entries(item) for item in self._acceptable]
        rest = {name: key for name, key in self.wanted.items() if not any(name in entries for entries in proposed)}
        if self._is_at_limit:
            # The newest proposal makes room if a more urgent entry would take the place of one of its own.
            newest = self._own[-1]
            if _first_batch({**rest, **_entries(newest)}) != _entries(newest):
                yield [supersede(newest, self._helpers[0])], {}
        elif self._view.open_count < MAX_OPEN_PROPOSALS:
            for entries in [_first_batch(rest), *map(self._common, self._viable)]:
                if entries and entries not in proposed:
                    changes: Value = {CHANGE: dict(entries)}
                    yield (
                        [Action(self._helpers[0], PROPOSAL_CREATE, {"base": self._view.base, "changes": changes})],
                        entries,
                    )

    @property
    def _own(self) -> list[Proposal]:
        return [item for item in self._acceptable if self._is_ours(item)]

    @property
    def _is_at_limit(self) -> bool:
        return len(self._own) >= MAX_OWN_PROPOSALS

    def _common(self, proposal: Proposal) -> _Entries:
        """Return the entries of a proposal that are wanted."""
        return {name: key for name, key in _entries(proposal).items() if (name, key) in self.wanted.items()}

    def _is_ours(self, proposal: Proposal) -> bool:
        return is_ours(proposal, self._view, helpers=self._helpers, prefix=HELPER_PREFIX)

    def _has_our_signature(self, proposal: Proposal) -> bool:
        return has_our_signature(proposal, self._view, helpers=self._helpers, prefix=HELPER_PREFIX)


def proposed_agents(view: GovernanceView) -> list[str]:
    """Return the agent IDs in the open proposals that change only keys."""
    return [agent_id for proposal in _key_proposals(view) for agent_id in _entries(proposal)]


def urgency(agent_id: str, public_key: Value) -> tuple[bool, str]:
    """Return the key by which pending changes are sorted. Bans come first."""
    return public_key is not None, agent_id


def _key_proposals(view: GovernanceView) -> list[Proposal]:
    return [item for item in view.proposals if list(item.changes) == [CHANGE]]


def _entries(proposal: Proposal) -> _Entries:
    entries = proposal.changes[CHANGE]
    assert isinstance(entries, dict), "the kernel has validated the change set"
    return entries


def _first_batch(entries: _Entries) -> _Entries:
    """Return as many entries as fit into one proposal, the most urgent first."""
    agent_ids = sorted(entries, key=lambda agent_id: urgency(agent_id, entries[agent_id]))
    return {agent_id: entries[agent_id] for agent_id in agent_ids[:MAX_ASSIGNMENTS]}
