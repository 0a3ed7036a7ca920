"""Governance actions of a running world: proposals, approvals, artifacts, grants and effect receipts.

Each action must be signed with a governance key of the membership directory that applies at its height. The exception
is ``effect.settle``, which any agent may submit, because the receipt in it has its own signature. Modules cannot refuse
or replace these actions, or a bad module could never be deactivated.

A proposal moves through the states ``proposed``, ``shadowed`` (its dry run has passed), ``approved`` and ``applied``.
It can be ``rejected`` at any time before it is applied. An approver must be a different agent than the author. The
distinct keys of the author and the approvers must reach the governance threshold, as for a membership directory.

Grants, policies and receipts need no proposal. In a shared world this would let one party decide for all, so they are
limited to the *administrators*, the parties that the world's manifest names.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import field, replace
from functools import partial
from typing import Any

from agentworld_core.codec import Value
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField, TooLarge
from agentworld_core.ids import is_key_id
from agentworld_core.messages import ActionEnvelope
from agentworld_core.signing import key_id_of, signed_bytes, verify_bytes
from agentworld_core.world.errors import ActionRefused
from agentworld_core.world.modules import apply as events
from agentworld_core.world.modules.apply import (
    MAX_PIECE_BYTES,
    MAX_PIECES,
    Payload,
    PendingEvents,
    get_field,
    put_piece,
    remove_artifact,
)
from agentworld_core.world.modules.change_sets import (
    FAILED,
    ChangeSet,
    DryRun,
    Withdrawal,
    administrators,
    parse_changes,
)
from agentworld_core.world.modules.key_assignments import assignment_events
from agentworld_core.world.modules.parsing import (
    check_size,
    expect_choice,
    expect_export_name,
    expect_hash,
    expect_id,
    expect_int,
    expect_kind_pattern,
    expect_list,
    expect_map,
    expect_text,
)
from agentworld_core.world.modules.sandbox import Sandbox, SandboxMissing
from agentworld_core.world.modules.state_records import (
    APPROVED,
    MAX_RESOURCE_KIND,
    OPEN_STATES,
    PROPOSED,
    SHADOWED,
    ActiveRecord,
    CapabilityRecord,
    ChangesRecord,
    EffectCount,
    EffectReceipt,
    EffectRecord,
    ManifestRecord,
    PreviousRecord,
    ProposalCount,
    ProposalRecord,
    ResourceRecord,
    manifest_hash,
    parse_receipt,
    receipt_id,
)
from agentworld_core.world.state import (
    ADMINISTRATORS,
    DISTINCT_APPROVALS,
    MAX_PROTOCOL_VERSION,
    AgentRecord,
    StateDraft,
)
from agentworld_core.world.tree import MAX_VALUE_BYTES, Tree

# The governance action kinds, and the validation of their payloads.

ARTIFACT_PUT = "artifact.put"
ARTIFACT_REMOVE = "artifact.remove"
PROPOSAL_CREATE = "proposal.create"
PROPOSAL_SHADOW = "proposal.shadow"
PROPOSAL_APPROVE = "proposal.approve"
PROPOSAL_APPLY = "proposal.apply"
PROPOSAL_REJECT = "proposal.reject"
CAPABILITY_GRANT = "capability.grant"
CAPABILITY_REVOKE = "capability.revoke"
POLICY_SET = "policy.set"
RESOURCE_GRANT = "resource.grant"
EFFECT_SETTLE = "effect.settle"

ALLOW = "allow"
DENY = "deny"
ANY_MODULE = "*"

MAX_CHANGES_BYTES = 40 * 1024
MAX_REASON = 256
MAX_GRANT_KINDS = 16
MAX_POLICY_RULES = 64
MAX_POLICY_BYTES = 32 * 1024
MAX_AMOUNT = 2**53 - 1
MAX_SIGNERS = 16
_MAX_NUMBER = 2**63 - 1

Check = Callable[[Any, str], object]
"""A validator that takes a field's value and name, and raises InvalidField or TooLarge if the value is invalid."""


def _check_piece(value: Value, field: str) -> None:
    if not isinstance(value, bytes) or not value:
        raise InvalidField("must be bytes, at least one", field=field)
    if len(value) > MAX_PIECE_BYTES:
        raise TooLarge(f"{len(value)} bytes exceed the limit of {MAX_PIECE_BYTES}", field=field)


def check_changes(value: Value, field: str, *, rules: int = MAX_PROTOCOL_VERSION) -> None:
    """Raise InvalidField or TooLarge unless the value is a change set of the protocol version ``rules``."""
    check_size({"value": {"value": value}}, field, MAX_CHANGES_BYTES)
    parse_changes(value, rules=rules)


def _check_kinds(value: Value, field: str) -> None:
    for index, item in enumerate(expect_list(value, field, minimum=1, maximum=MAX_GRANT_KINDS)):
        expect_kind_pattern(item, f"{field}[{index}]")


def _check_signers(value: Value, field: str) -> None:
    for index, item in enumerate(expect_list(value, field, maximum=MAX_SIGNERS)):
        if not is_key_id(item):
            raise InvalidField("must be a key id (32 lower-case hex digits)", field=f"{field}[{index}]")


def _check_policy_rules(value: Value, field: str) -> None:
    check_size({"value": {"value": value}}, field, MAX_POLICY_BYTES)
    for index, item in enumerate(expect_list(value, field, maximum=MAX_POLICY_RULES)):
        path = f"{field}[{index}]"
        rule = expect_map(item, path, required=("effect", "module", "decision", "reason"))
        expect_kind_pattern(rule["effect"], f"{path}.effect")
        if rule["module"] != ANY_MODULE:
            expect_id(rule["module"], f"{path}.module")
        expect_choice(rule["decision"], f"{path}.decision", (ALLOW, DENY))
        expect_text(rule["reason"], f"{path}.reason", maximum=MAX_REASON)


def expect_resource_name(value: Value, field: str) -> str:
    """Return the value if it is a resource name: 1 to 32 letters, digits or ``_``. Raises InvalidField otherwise."""
    expect_text(value, field, minimum=1, maximum=MAX_RESOURCE_KIND)
    return expect_export_name(value, field)


_PROPOSAL: dict[str, Check] = {"proposal": partial(expect_int, minimum=1, maximum=_MAX_NUMBER)}

GOVERNANCE_FIELDS: dict[str, dict[str, Check]] = {
    ARTIFACT_PUT: {
        "artifact": expect_hash,
        "index": partial(expect_int, maximum=MAX_PIECES - 1),
        "count": partial(expect_int, minimum=1, maximum=MAX_PIECES),
        "data": _check_piece,
    },
    ARTIFACT_REMOVE: {"artifact": expect_hash},
    PROPOSAL_CREATE: {"base": expect_hash, "changes": check_changes},
    PROPOSAL_SHADOW: _PROPOSAL,
    PROPOSAL_APPROVE: _PROPOSAL,
    PROPOSAL_APPLY: _PROPOSAL,
    PROPOSAL_REJECT: {**_PROPOSAL, "reason": partial(expect_text, maximum=MAX_REASON)},
    CAPABILITY_GRANT: {
        "capability": expect_id,
        "kinds": _check_kinds,
        "expires_tick": partial(expect_int, maximum=_MAX_NUMBER),
        "signers": _check_signers,
    },
    CAPABILITY_REVOKE: {"capability": expect_id},
    POLICY_SET: {"rules": _check_policy_rules},
    RESOURCE_GRANT: {
        "agent_id": expect_id,
        "kind": expect_resource_name,
        "amount": partial(expect_int, minimum=1, maximum=MAX_AMOUNT),
    },
    EFFECT_SETTLE: {"receipt": parse_receipt},
}

OPTIONAL_FIELDS = {CAPABILITY_GRANT: frozenset({"signers"})}
"""The payload fields that may be omitted, by action kind."""

MAX_OPEN_PROPOSALS = 32
_WITHOUT_PROPOSAL = (CAPABILITY_GRANT, CAPABILITY_REVOKE, POLICY_SET, RESOURCE_GRANT)


@dataclass(frozen=True, slots=True)
class Governance:
    """The governance keys at a height, and the number of them that must sign a proposal."""

    key_ids: tuple[str, ...] = ()
    threshold: int = 1
    parties: Mapping[str, str] = field(default_factory=dict)  #: in a shared world, the party that owns each key id


NO_GOVERNANCE = Governance()


@dataclass(frozen=True, kw_only=True, slots=True)
class GovernanceContext:
    """The inputs for executing a governance action: state draft, governance keys, tick, and a sandbox to check code."""

    draft: StateDraft
    governance: Governance
    tick: int
    sandbox: Sandbox | None

    @property
    def parties(self) -> Mapping[str, str]:
        """The party of each governance key. Empty unless the world is shared and has protocol version 3 or later."""
        return self.governance.parties if self.draft.rules >= ADMINISTRATORS else {}

    def is_administrator(self, key_id: str) -> bool:
        """Return whether a key may take the governance actions that need no proposal.

        These are granting capabilities, setting policies and signing the receipt of any effect. Every governance key
        may do so, except in a shared world from protocol version 3 on. There, the world's manifest must name the key's
        party as an administrator.
        """
        if key_id not in self.governance.key_ids:
            return False
        manifest = self.draft.record(ManifestRecord) or ManifestRecord()
        return not self.parties or self.parties.get(key_id, "") in administrators(manifest.content)


def execute_governance_action(context: GovernanceContext, action: ActionEnvelope, payload: Payload) -> PendingEvents:
    """Validate a governance action and return its events, without applying them.

    Raises ActionRefused if the action is unauthorized or invalid. Raises SandboxMissing if a dry run has to check code
    and there is no sandbox.
    """
    kind, key_id = action.action_kind, key_id_of(action.public_key)
    # Any agent may submit an effect receipt. It is authorized by the signature of the receipt itself.
    if kind != EFFECT_SETTLE and key_id not in context.governance.key_ids:
        raise ActionRefused("unauthorized", f"no governance key signs {kind}")
    if kind in _WITHOUT_PROPOSAL and not context.is_administrator(key_id):
        raise ActionRefused(
            "unauthorized", f"{kind} is for administrators in a shared world, and no proposal has made this party one"
        )
    return _HANDLERS[kind](context, action, payload)


def _create_proposal(context: GovernanceContext, action: ActionEnvelope, payload: Payload) -> PendingEvents:
    base = get_field(payload, "base", str)
    _require_base_manifest(context, base)
    count = context.draft.record(ProposalCount) or ProposalCount()
    if count.open >= MAX_OPEN_PROPOSALS:
        raise ActionRefused("invalid_state", f"{count.open} proposals are open: apply or reject one first")
    created: Payload = {
        "proposal": count.next,
        "author": action.actor_id,
        "key_id": key_id_of(action.public_key),
        "base": base,
        "changes": payload["changes"],
    }
    return [(events.PROPOSAL_CREATED, created)]


def _dry_run_proposal(context: GovernanceContext, _action: ActionEnvelope, payload: Payload) -> PendingEvents:
    number, record = _require_proposal(context, payload, (PROPOSED,))
    _require_base_manifest(context, record.base)
    changes = _read_changes(context, number)
    if context.sandbox is None and (changes.register or changes.upgrade):
        raise SandboxMissing("this node has no sandbox to check the code in a proposal", field="proposal", value=number)
    parties = sorted(context.parties.values())
    report = DryRun(
        draft=context.draft,
        changes=changes,
        sandbox=context.sandbox,
        tick=context.tick,
        parties=parties,
        governance_key_ids=context.governance.key_ids,
    ).report()
    _check_proposal_size(replace(record, report=report))
    event: tuple[str, Payload] = (events.PROPOSAL_SHADOWED, {"proposal": number, "report": report})
    if report["status"] == FAILED:
        raise ActionRefused("shadow_failed", _first_error(report), instead=[event])
    return [event]


def _approve_proposal(context: GovernanceContext, action: ActionEnvelope, payload: Payload) -> PendingEvents:
    """Return the event for an approval. Its field ``settled`` is true if the proposal now reaches the threshold."""
    number, record = _require_proposal(context, payload, (SHADOWED,))
    key_id = key_id_of(action.public_key)
    if action.actor_id in _signing_agents(record):
        raise ActionRefused("unauthorized", f"{action.actor_id} is the author of this proposal, or has approved it")
    is_approved = _reaches_threshold(context, [*_signing_keys(record), key_id])
    if key_id in _signing_keys(record) and not is_approved and context.draft.rules >= DISTINCT_APPROVALS:
        raise ActionRefused("unauthorized", "this key counts for the proposal already")
    approval: Payload = {"approver": action.actor_id, "key_id": key_id}
    _check_proposal_size(replace(record, approvals=[*record.approvals, approval]))
    return [(events.PROPOSAL_APPROVED, {"proposal": number, **approval, "settled": is_approved})]


def _apply_proposal(context: GovernanceContext, _action: ActionEnvelope, payload: Payload) -> PendingEvents:
    """Return the events that apply an approved proposal.

    The threshold and the dry run are checked again, because the keys and the state may have changed since the approval.
    """
    number, record = _require_proposal(context, payload, (APPROVED,))
    manifest = _require_base_manifest(context, record.base)
    if not _reaches_threshold(context, _signing_keys(record)):
        raise ActionRefused("unauthorized", "keys that signed for this proposal govern no longer")
    changes = _read_changes(context, number)
    report = DryRun(
        draft=context.draft,
        changes=changes,
        sandbox=None,
        tick=context.tick,
        governance_key_ids=context.governance.key_ids,
    ).report()
    if report["status"] == FAILED:
        raise ActionRefused("shadow_failed", _first_error(report))
    version, content = changes.content_after(manifest)
    new_hash = manifest_hash(version, content)
    pending: PendingEvents = [(events.PROPOSAL_APPLIED, {"proposal": number, "manifest_hash": new_hash})]
    pending += [
        (events.MODULE_REGISTERED, {"manifest": item.manifest, "proposal": number}) for item in changes.register
    ]
    pending += [
        (events.MODULE_UPGRADED, {"from_version": item.upgrade_from, "manifest": item.manifest, "proposal": number})
        for item in changes.upgrade
    ]
    pending += [
        (events.MODULE_ACTIVATED, {"module_id": item.module_id, "version": item.version}) for item in changes.activate
    ]
    pending += [
        (events.MODULE_DEACTIVATED, {"module_id": item.module_id, "reason": item.reason}) for item in changes.deactivate
    ]
    pending += [(events.MODULE_ROLLED_BACK, _rollback_payload(context, item)) for item in changes.rollback]
    for assignment in changes.agent_keys:
        pending += assignment_events(context.draft, assignment, proposal=number)
    updated: Payload = {"version": version, "content": content, "manifest_hash": new_hash}
    if changes.fuel_limit is not None:
        updated["fuel_limit"] = changes.fuel_limit
    return [*pending, (events.MANIFEST_UPDATED, updated)]


def _rollback_payload(context: GovernanceContext, item: Withdrawal) -> Payload:
    previous = context.draft.record(PreviousRecord, item.module_id)
    active = context.draft.record(ActiveRecord, item.module_id)
    assert previous is not None, "the shadow report has said so"
    return {
        "module_id": item.module_id,
        "from_version": "" if active is None else active.version,
        "to_version": previous.version,
        "since_tick": previous.tick,
        "reason": item.reason,
    }


def _reject_proposal(context: GovernanceContext, action: ActionEnvelope, payload: Payload) -> PendingEvents:
    number, record = _require_proposal(context, payload, OPEN_STATES)
    _check_proposal_size(replace(record, reason=get_field(payload, "reason", str)))
    rejection: Payload = {"proposal": number, "by": action.actor_id, "reason": payload["reason"]}
    return [(events.PROPOSAL_REJECTED, rejection)]


def _revoke_capability(context: GovernanceContext, _action: ActionEnvelope, payload: Payload) -> PendingEvents:
    name = get_field(payload, "capability", str)
    if context.draft.record(CapabilityRecord, name) is None:
        raise ActionRefused("not_found", f"there is no capability {name}")
    return [(events.CAPABILITY_REVOKED, payload)]


def _grant_resource(context: GovernanceContext, _action: ActionEnvelope, payload: Payload) -> PendingEvents:
    agent_id, kind = get_field(payload, "agent_id", str), get_field(payload, "kind", str)
    amount = get_field(payload, "amount", int)
    if context.draft.record(AgentRecord, agent_id) is None:
        raise ActionRefused("not_found", f"{agent_id} is not registered")
    balance = (context.draft.record(ResourceRecord, agent_id, kind) or ResourceRecord()).amount
    if balance + amount > MAX_AMOUNT:
        raise ActionRefused("too_large", f"{agent_id} would have more than {MAX_AMOUNT} of {kind}")
    return [(events.RESOURCES_GRANTED, payload)]


def _require_base_manifest(context: GovernanceContext, base: str) -> ManifestRecord:
    """Return the world's manifest, or raise ActionRefused if it has changed since a proposal was written.

    ``base`` is the manifest hash that the proposal was written against.
    """
    manifest = context.draft.record(ManifestRecord) or ManifestRecord()
    if base != manifest.hash:
        raise ActionRefused(
            "stale_base", f"base: the manifest is {manifest.hash}, version {manifest.version}; propose again"
        )
    return manifest


def _require_proposal(
    context: GovernanceContext, payload: Payload, states: Sequence[str]
) -> tuple[int, ProposalRecord]:
    """Return the number and record of the payload's proposal.

    Raises ActionRefused unless it is in one of ``states``.
    """
    number = get_field(payload, "proposal", int)
    record = context.draft.record(ProposalRecord, number)
    if record is None:
        raise ActionRefused("not_found", f"there is no proposal {number}")
    if record.state not in states:
        raise ActionRefused("invalid_state", f"proposal {number} is {record.state}, not {' or '.join(states)}")
    return number, record


def _check_proposal_size(record: ProposalRecord) -> None:
    """Raise ActionRefused if a proposal record is too large to store, which would fail the whole block."""
    if len(record.encode()) > MAX_VALUE_BYTES:
        raise ActionRefused("too_large", f"the proposal would have more than {MAX_VALUE_BYTES} bytes")


def _read_changes(context: GovernanceContext, number: int) -> ChangeSet:
    record = context.draft.record(ChangesRecord, number)
    assert record is not None, "an open proposal has its changes"
    return parse_changes(record.changes)


def _first_error(report: Payload) -> str:
    match report["errors"]:
        case [{"code": code, "path": path, "message": message}, *_]:
            return f"{code} {path}: {message}"
    raise AssertionError("a failed report has errors")


def _signing_agents(record: ProposalRecord) -> list[str]:
    return [record.author, *(str(item["approver"]) for item in record.approvals)]


def _signing_keys(record: ProposalRecord) -> list[str]:
    return [record.key_id, *(str(item["key_id"]) for item in record.approvals)]


def _reaches_threshold(context: GovernanceContext, key_ids: Sequence[str]) -> bool:
    return len({key for key in key_ids if key in context.governance.key_ids}) >= context.governance.threshold


# Settlement and expiry of effects.
#
# A module requests an effect. If a capability and a policy allow it, the effect is stored as pending. A worker outside
# the world performs it and signs a receipt, which any agent may submit. The first valid receipt settles the effect, and
# an effect that is not settled in time expires. In both cases the pending record is deleted, and the event is delivered
# to the modules. Modules cannot refuse a receipt, because it reports something that has already happened.


def _settle_effect(context: GovernanceContext, action: ActionEnvelope, payload: Payload) -> PendingEvents:
    """Validate the receipt in an ``effect.settle`` action, and return the event that settles its effect.

    Raises ActionRefused with one of these codes:

    - ``wrong_world`` or ``invalid_signature`` for an invalid receipt.
    - ``not_found`` if the effect never existed.
    - ``expired`` or ``already_settled`` if the effect is not pending.
    - ``hash_mismatch`` if the receipt describes another effect.
    - ``unauthorized`` if the signer is neither an administrator nor a signer of the effect's capability.
    """
    receipt = parse_receipt(payload["receipt"])
    number, key_id = receipt.intent, key_id_of(receipt.public_key)
    if receipt.world_id != action.world_id:
        raise ActionRefused("wrong_world", "receipt.world_id: is another world")
    if not verify_bytes(receipt.public_key, receipt.signature, signed_bytes(receipt)):
        raise ActionRefused("invalid_signature", "receipt.signature: does not verify")
    count = context.draft.record(EffectCount) or EffectCount()
    if not 0 < number < count.next:
        raise ActionRefused("not_found", f"receipt.intent: there has been no effect {number}")
    effect = context.draft.record(EffectRecord, number)
    if effect is None:
        raise _closed_effect_error(receipt, context.tick)
    for name in ("kind", "params_hash", "expires_tick"):
        if getattr(receipt, name) != getattr(effect, name):
            raise ActionRefused("hash_mismatch", f"receipt.{name}: is not that of effect {number}")
    grant = context.draft.record(CapabilityRecord, effect.cap_ref)
    if not context.is_administrator(key_id) and (grant is None or key_id not in grant.signers):
        if context.parties:
            raise ActionRefused("unauthorized", f"receipt.public_key: no administrator or signer of {effect.cap_ref}")
        raise ActionRefused("unauthorized", f"receipt.public_key: {effect.cap_ref} does not name {key_id}")
    settled: Payload = {
        "intent": number,
        "module_id": effect.module_id,
        "kind": effect.kind,
        "ref": effect.ref,
        "status": receipt.status,
        "result": receipt.result,
        "cost_cents": receipt.cost_cents,
        "signer": key_id,
        "receipt": receipt_id(receipt),
    }
    return [(events.EFFECT_SETTLED, settled)]


def _closed_effect_error(receipt: EffectReceipt, tick: int) -> ActionRefused:
    """Return the error for a receipt that arrives after its effect (an external operation) was settled or expired.

    The state keeps no record of such effects, so the reason is inferred from the receipt's expiry tick.
    """
    if receipt.expires_tick and tick > receipt.expires_tick:
        message = f"receipt.expires_tick: effect {receipt.intent} has expired, or was settled before"
        return ActionRefused("expired", message)
    return ActionRefused("already_settled", f"receipt.intent: effect {receipt.intent} has its receipt")


def expired_effect_events(tree: Tree, tick: int) -> Iterator[tuple[str, Payload]]:
    """Yield an ``effect.expired`` event for each pending effect that expired before ``tick``, in order of expiry."""
    count = EffectCount.read(tree)
    if count is None or not count.pending:
        return
    for key, _ in tree.items(b"effect-due/"):
        expires_tick, number = map(int, key.split(b"/")[1:])
        if expires_tick >= tick:
            return
        effect = EffectRecord.read(tree, number)
        if effect is not None:
            details: Payload = {"module_id": effect.module_id, "kind": effect.kind, "ref": effect.ref}
            yield events.EFFECT_EXPIRED, {"intent": number, **details, "expires_tick": expires_tick}


_HANDLERS: dict[str, Callable[[GovernanceContext, ActionEnvelope, Payload], PendingEvents]] = {
    ARTIFACT_PUT: lambda context, _action, payload: put_piece(context.draft, payload),
    ARTIFACT_REMOVE: lambda context, _action, payload: remove_artifact(context.draft, payload),
    PROPOSAL_CREATE: _create_proposal,
    PROPOSAL_SHADOW: _dry_run_proposal,
    PROPOSAL_APPROVE: _approve_proposal,
    PROPOSAL_APPLY: _apply_proposal,
    PROPOSAL_REJECT: _reject_proposal,
    CAPABILITY_GRANT: lambda _context, _action, payload: [(events.CAPABILITY_GRANTED, payload)],
    CAPABILITY_REVOKE: _revoke_capability,
    POLICY_SET: lambda _context, _action, payload: [(events.POLICY_SET, payload)],
    RESOURCE_GRANT: _grant_resource,
    EFFECT_SETTLE: _settle_effect,
}
GOVERNANCE_KINDS = frozenset(_HANDLERS)
