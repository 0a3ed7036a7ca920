"""The specs of Validator and MembershipKey resources, and the rules for editing them."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Annotated, ClassVar

from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField
from agentworld_core.manifests.fields import (
    ID_UNCHANGED_RULE,
    Immutable,
    Rule,
    choice,
    date_time,
    duration,
    entry_name,
    format_duration,
    identifier,
    integer,
    items,
    key_identifier,
    matching,
    section,
    text,
    unique_strings,
)
from agentworld_core.manifests.pod_template import ValidatorTemplate
from agentworld_core.manifests.window_spec import WindowSpec

VALIDATOR_ROLES = ("validator", "storage", "executor", "sequencer", "gateway", "observer", "membership", "delivery")


@dataclass(frozen=True, kw_only=True)
class KeyReference:
    """A reference to a private signing key in a Secret in the namespace of the resource."""

    name: Annotated[str, text(253, minLength=1)]  #: Name of the Secret, in the namespace of this resource.
    #: Key of the entry in the Secret that holds the PEM-encoded private key.
    key: Annotated[str, entry_name] = "private.pem"


@dataclass(frozen=True, kw_only=True)
class IdentityReference(KeyReference):
    """A reference to the private key of a node's network identity in a Secret."""

    #: Key of the entry in the Secret that holds the PEM-encoded private key.
    key: Annotated[str, entry_name] = "identity.pem"


@dataclass(frozen=True, kw_only=True)
class IdentitySpec:
    """The source of a validator's network identity. An identity is generated unless a Secret provides one."""

    #: Secret that holds your own Ed25519 private key for the network identity, in PKCS#8 PEM format.
    secret_ref: IdentityReference | None = None


@dataclass(frozen=True, kw_only=True)
class ValidatorSpec(ValidatorTemplate):
    """The ``spec`` of a Validator, with defaults applied."""

    #: Name of the World that this Validator belongs to, in the same namespace. Immutable.
    world: Annotated[
        str,
        identifier,
        Immutable("a Validator cannot be moved to another World", "create a new Validator in that World"),
    ]
    #: Id of the validator in the membership directory and in its votes. Defaults to the name of this resource.
    #: Immutable.
    validator_id: Annotated[
        str,
        identifier,
        Immutable(
            "validatorId cannot be changed, because it is part of every signed vote",
            "create a new Validator instead",
            ID_UNCHANGED_RULE,
        ),
    ] = ""
    weight: Annotated[int, integer(1, 1_000_000)] = 1  #: Voting weight of the validator.
    #: Roles of the node, which must include validator, executor or storage. With validator, the node executes blocks,
    #: votes, and may become the leader; this role cannot be added or removed later. With executor, it executes blocks
    #: even if it does not vote. With storage, it keeps all blocks instead of only those since its oldest retained
    #: snapshot; a node that has only this role executes nothing. With gateway, it accepts actions even if it does not
    #: vote. The other roles have no effect, so omit them.
    roles: Annotated[
        tuple[str, ...],
        unique_strings(choice(*VALIDATOR_ROLES), 8),
        Rule(
            "self.exists(r, r == 'validator' || r == 'executor' || r == 'storage')",
            "roles must include validator, executor or storage; configure observers and gateways in the World",
        ),
        Rule(
            "self.exists(r, r == 'validator') == oldSelf.exists(r, r == 'validator')",
            "the role validator cannot be added or removed: create a new Validator instead",
        ),
    ] = ("validator", "storage")
    identity: IdentitySpec = IdentitySpec()  #: Network identity of the node. If omitted, an identity is generated.
    suspend: bool = False  #: Stop the validator's pod and keep its data. The validator remains a member of the world.
    #: Remove the validator from the world. It first leaves the membership directory, and then its pod is stopped.
    drain: bool = False

    def __post_init__(self) -> None:
        super().__post_init__()
        if not {"validator", "executor", "storage"}.intersection(self.roles):
            raise InvalidField(
                "must include validator, executor or storage",
                field="roles",
                value=", ".join(self.roles),
                remedy="add the role validator, or executor or storage for a node that does not vote",
            )

    def edit_violations(self, old: ValidatorSpec) -> Iterator[InvalidField]:
        """Yield an error if the edit from ``old`` to this spec adds or removes the role ``validator``."""
        if ("validator" in old.roles) is not ("validator" in self.roles):
            yield InvalidField(
                "the role validator cannot be added or removed",
                field="spec.roles",
                value=", ".join(self.roles),
                remedy="create a new Validator instead",
            )


@dataclass(frozen=True, kw_only=True)
class RotationSpec:
    """The schedule for rotating a key automatically. An ``interval_ms`` of 0 disables automatic rotation."""

    RULES: ClassVar = (
        Rule(
            "!has(self.interval) || duration(self.interval) >= duration(self.overlap) + duration(self.overlap)",
            "interval must be at least twice the overlap, so that the old key is retired before the next rotation",
        ),
    )

    #: Interval between automatic rotations. Must be at least twice the overlap. If omitted, this section schedules no
    #: rotation.
    interval_ms: Annotated[int, duration("1s", "87600h")] = 0
    #: How long the old key remains trusted after the new key starts signing. Has no effect for the purpose Governance,
    #: where the old key becomes invalid as soon as the new one is active.
    overlap_ms: Annotated[int, duration("1s", "8760h")] = 86_400_000
    suspend: bool = False  #: Suspend scheduled rotations.
    #: Daily window in which a scheduled rotation may start. If omitted, it may start at any time. A rotation that you
    #: request through generation or revoked does not wait for the window.
    window: WindowSpec | None = None

    def __post_init__(self) -> None:
        if self.interval_ms and self.interval_ms < 2 * self.overlap_ms:
            raise InvalidField(
                "must be at least twice the overlap",
                field="interval",
                value=format_duration(self.interval_ms),
                remedy=f"use at least {format_duration(2 * self.overlap_ms)}, or set a shorter overlap beside it",
            )


@dataclass(frozen=True, kw_only=True)
class RevokedSpec:
    """A request to revoke one key."""

    RULES: ClassVar = (
        Rule("self == oldSelf", "an entry of revoked cannot be changed, because it has been signed and published"),
    )

    #: Id of the key to revoke, as listed in status.keys. For the key of an agent, create an AgentKey instead.
    key_id: Annotated[str, key_identifier]
    #: Human-readable reason for the revocation, which is recorded with it.
    reason: Annotated[str, text(256, minLength=1)] = "unspecified"
    #: Time of the revocation. Defaults to the time at which the operator processes this entry.
    at: Annotated[str, date_time] = ""


MAX_GENERATION_STEP = 100
"""The largest increase of ``spec.generation`` in one edit.

It is more than 1 because several commits may each raise the generation between two GitOps syncs. It is limited so that
a typo cannot use up all generations.
"""
_STEP_TOO_LARGE = f"generation can be increased by at most {MAX_GENERATION_STEP} in one edit"
_GENERATION_DECREASED = "generation cannot be decreased, because an old key is never reused"

# CEL transition rules for the fields that supply a key: the first requires a new value when the generation changes, and
# the second forbids a new value while the generation stays the same.
_CHANGES_WITH_GENERATION = (
    "self.spec.generation == oldSelf.spec.generation || !has(self.{path}) || !has(oldSelf.{path})"
    " || self.{path} != oldSelf.{path}"
)
_FIXED_WITHIN_GENERATION = (
    "self.spec.generation != oldSelf.spec.generation"
    " || (has(self.{path}) ? has(oldSelf.{path}) && self.{path} == oldSelf.{path} : !has(oldSelf.{path}))"
)
_PUBLIC_KEY_REMEDY = "use the 64 hex digits that `agentworld keys show FILE` prints"


@dataclass(frozen=True, kw_only=True)
class MembershipKeySpec:
    """The ``spec`` of a MembershipKey, with defaults applied."""

    RULES: ClassVar = (
        Rule(
            "self.purpose != 'Validator' || has(self.validator)",
            "validator is required if purpose is Validator",
            ".validator",
        ),
        Rule(
            "self.purpose != 'Governance' || !has(self.validator)",
            "validator is not allowed if purpose is Governance: remove validator, or set purpose to Validator",
            ".validator",
        ),
        Rule(
            "self.purpose == 'Governance' || !has(self.publicKey)",
            "publicKey is allowed only if purpose is Governance, because a validator needs its private key to sign",
            ".publicKey",
        ),
        Rule(
            "!has(self.secretRef) || !has(self.publicKey)",
            "secretRef and publicKey are mutually exclusive: remove one of them",
            ".publicKey",
        ),
        Rule(
            "!has(self.publicKey) || !has(self.rotation.interval)",
            "an offline key cannot be rotated on a schedule: remove rotation.interval or publicKey",
            ".publicKey",
        ),
    )

    #: Name of the World that this key belongs to, in the same namespace. Immutable.
    world: Annotated[
        str,
        identifier,
        Immutable("a MembershipKey cannot be moved to another World", "create a new MembershipKey in that World"),
    ]
    #: Purpose of the key. A Validator key signs votes and blocks. A Governance key signs membership changes and
    #: revocations. Immutable.
    purpose: Annotated[
        str,
        choice("Governance", "Validator"),
        Immutable("the purpose of a key cannot be changed", "create a new MembershipKey instead"),
    ] = "Validator"
    #: Name of the Validator that signs with this key. Required for the purpose Validator, and not allowed for
    #: Governance. Immutable.
    validator: Annotated[
        str,
        identifier,
        Immutable("a key cannot be reassigned to another validator", "create a new MembershipKey instead"),
    ] = ""
    #: Requested generation of the key. Increase it to rotate the key, by at most 100 in one edit. It cannot be
    #: decreased. A revocation or a scheduled rotation also creates a generation, so status.activeGeneration may be
    #: higher.
    generation: Annotated[
        int,
        integer(1, 1_000_000),
        Rule("self >= oldSelf", f"{_GENERATION_DECREASED}. Keep the current value, or increase it to rotate again"),
        Rule(f"self <= oldSelf + {MAX_GENERATION_STEP}", _STEP_TOO_LARGE),
    ] = 1
    #: Schedule for automatic rotation, and the overlap between an old key and its successor. Without an interval, a
    #: validator's key follows spec.validators.keyRotation of the World in each field that has its default here.
    rotation: RotationSpec = RotationSpec()
    #: Secret that holds your own private key for the current generation, in PKCS#8 PEM format. If omitted, a key is
    #: generated. To rotate, put a new key into this Secret or refer to another Secret, and increase generation.
    secret_ref: Annotated[
        KeyReference | None,
        Rule(
            "!(has(oldSelf.status) && has(oldSelf.status.keys) && oldSelf.status.keys.exists(k, has(k.generation)"
            f" && k.generation == oldSelf.spec.generation)) || {_FIXED_WITHIN_GENERATION}",
            "the key for this generation already exists: increment generation when you change secretRef",
        ),
    ] = None
    #: Public key of a governance key whose private key is held outside the cluster, as the 64 hex digits that
    #: `agentworld keys show` prints. Documents that need its signature wait in the ConfigMap <world>-unsigned. Cannot
    #: be combined with secretRef or rotation.interval.
    public_key: Annotated[
        str,
        matching("[0-9a-f]{64}", "is not a public key", _PUBLIC_KEY_REMEDY, maxLength=64),
        Rule(
            _CHANGES_WITH_GENERATION,
            "a new generation requires a new public key: set publicKey to a different key, or remove it to have a key"
            " generated",
        ),
        Rule(
            _FIXED_WITHIN_GENERATION,
            "the key for this generation already exists: increment generation when you change publicKey",
        ),
    ] = ""
    #: Keys that must no longer be trusted. Add an entry to revoke a key. Entries cannot be changed or removed, except
    #: that you may remove an id that is listed in status.unknownKeyIds or status.archivedKeyIds.
    revoked: Annotated[
        tuple[RevokedSpec, ...],
        # Without a server-side default, removing the whole list would bypass the transition rule below.
        items(section(RevokedSpec), unique_by=["keyId"], default=[]),
        Rule(
            "oldSelf.{path}.all(o, self.{path}.exists(n, n.keyId == o.keyId) || (has(oldSelf.status)"
            " && has(oldSelf.status.unknownKeyIds) && o.keyId in oldSelf.status.unknownKeyIds) || (has(oldSelf.status)"
            " && has(oldSelf.status.archivedKeyIds) && o.keyId in oldSelf.status.archivedKeyIds))",
            "an entry of revoked cannot be removed, because a revocation is permanent",
        ),
    ] = ()

    def __post_init__(self) -> None:
        if self.purpose == "Validator" and not self.validator:
            raise InvalidField(
                "is required if purpose is Validator",
                field="validator",
                remedy="set it to the name of the Validator that signs with this key",
            )
        if self.purpose == "Governance" and self.validator:
            raise InvalidField(
                "is not allowed if purpose is Governance", field="validator", value=self.validator, remedy="remove it"
            )
        if self.public_key:
            self._check_offline_key()

    def _check_offline_key(self) -> None:
        """Validate a key that is given only as ``public_key``, because its private key is kept elsewhere.

        Raises InvalidField unless it is a governance key without a ``secret_ref`` and without scheduled rotation.
        """
        if self.purpose != "Governance":
            message = "is allowed only if purpose is Governance, because a validator needs its private key to sign"
            raise InvalidField(message, field="publicKey", value=self.public_key, remedy="remove it")
        if self.secret_ref is not None:
            message = "cannot be combined with secretRef"
            raise InvalidField(message, field="publicKey", value=self.public_key, remedy="remove one of them")
        if self.rotation.interval_ms:
            message = "cannot be combined with publicKey, because an offline key cannot be rotated on a schedule"
            raise InvalidField(message, field="rotation.interval", remedy="remove it")

    def edit_violations(
        self, old: MembershipKeySpec, *, settled: bool, unknown_key_ids: Collection[str] = ()
    ) -> Iterator[InvalidField]:
        """Yield an error for each forbidden change from ``old`` to this spec.

        ``settled`` is true once the key for ``old.generation`` has been created. From then on, ``secret_ref`` can
        change only together with the generation. Entries of ``revoked`` are normally permanent. ``unknown_key_ids``
        lists the entries that match no key or are archived, and may therefore be removed.
        """
        if self.generation < old.generation:
            yield InvalidField(
                _GENERATION_DECREASED,
                field="spec.generation",
                value=self.generation,
                remedy=f"use {old.generation}, or {old.generation + 1} to rotate",
            )
        if self.generation > old.generation + MAX_GENERATION_STEP:
            yield InvalidField(
                _STEP_TOO_LARGE,
                field="spec.generation",
                value=self.generation,
                remedy=f"use {old.generation + 1}",
            )
        yield from self._key_source_violations(old, settled=settled)
        yield from self._revoked_list_violations(old, unknown_key_ids)

    def _key_source_violations(self, old: MembershipKeySpec, *, settled: bool) -> Iterator[InvalidField]:
        """Yield an error if ``secret_ref`` or ``public_key`` changes although the generation stays the same.

        ``secret_ref`` may still change while ``settled`` is false, which means that the key has not been created yet. A
        new generation that reuses the old public key is an error too.
        """
        public_key = self.public_key or None
        same_public_key = self.public_key == old.public_key
        if self.generation != old.generation:
            if public_key and same_public_key:
                yield InvalidField(
                    "a new generation requires a new public key",
                    field="spec.publicKey",
                    value=public_key,
                    remedy="set publicKey to a different key, or remove it to have a key generated",
                )
            return
        message = "the key for this generation already exists"
        remedy = "increment generation when you change"
        if settled and self.secret_ref != old.secret_ref:
            secret_name = self.secret_ref.name if self.secret_ref else None
            yield InvalidField(message, field="spec.secretRef", value=secret_name, remedy=f"{remedy} secretRef")
        if not same_public_key:
            yield InvalidField(message, field="spec.publicKey", value=public_key, remedy=f"{remedy} publicKey")

    def _revoked_list_violations(
        self, old: MembershipKeySpec, unknown_key_ids: Collection[str]
    ) -> Iterator[InvalidField]:
        """Yield an error for each entry of ``revoked`` that was changed, or was removed although it matches a key."""
        new_entries = {entry.key_id: (index, entry) for index, entry in enumerate(self.revoked)}
        for entry in old.revoked:
            index, new_entry = new_entries.get(entry.key_id, (0, None))
            if new_entry is None and entry.key_id in unknown_key_ids:
                continue
            if new_entry is None:
                yield InvalidField(
                    "an entry of revoked cannot be removed, because a revocation is permanent",
                    field="spec.revoked",
                    value=entry.key_id,
                    remedy="restore the entry",
                )
            elif new_entry != entry:
                yield InvalidField(
                    "an entry of revoked cannot be changed, because it has been signed and published",
                    field=f"spec.revoked[{index}]",
                    value=entry.key_id,
                    remedy=f"restore reason to {entry.reason!r}" + (f" and at to {entry.at!r}" if entry.at else ""),
                )
