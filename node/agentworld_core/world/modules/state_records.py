"""State records of modules, governance and effects.

A world in which none of this was ever used holds none of their keys.
"""

from __future__ import annotations

import dataclasses
from typing import Self

from agentworld_core.codec import (
    U64,
    Hash,
    Id,
    Kind,
    PublicKey,
    ShortText,
    Signature,
    Value,
    decode,
    encode,
    encode_value,
    message,
)
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, InvalidField, TooLarge
from agentworld_core.hashing import content_id
from agentworld_core.signing import Signer, sign
from agentworld_core.world.modules.parsing import check_size
from agentworld_core.world.state import Record
from agentworld_core.world.tree import Tree

PROPOSED = "proposed"
SHADOWED = "shadowed"
APPROVED = "approved"
APPLIED = "applied"
REJECTED = "rejected"
OPEN_STATES = (PROPOSED, SHADOWED, APPROVED)

MAX_RESOURCE_KIND = 32


@dataclass(frozen=True, slots=True)
class ArtifactRecord(Record):
    """Of ``count`` pieces ``received`` have come, ``size`` bytes; ``uses`` versions of modules need it.

    By the rules 0 these are all registered ones; by the rules 1 those in force, and each that was before one of them.
    """

    KEY = "artifact/{}"
    count: int
    received: int = 0
    size: int = 0
    uses: int = 0

    @property
    def complete(self) -> bool:
        """True when all pieces have come, and so the content id has been checked."""
        return self.received == self.count


@dataclass(frozen=True, slots=True)
class ArtifactPiece(Record):
    """One piece of an artifact."""

    KEY = "artifact/{}/{:04d}"
    data: bytes


@dataclass(frozen=True, slots=True)
class ArtifactTotal(Record):
    """How many bytes of artifacts the state holds."""

    KEY = "artifacts"
    size: int = 0


@dataclass(frozen=True, slots=True)
class UnusedArtifacts(Record):
    """The artifacts that no version needs, by the rules 1: the first of them makes room for others first."""

    KEY = "artifacts/unused"
    artifacts: list[Value] = dataclasses.field(default_factory=list)


@dataclass(frozen=True, slots=True)
class RegistryRecord(Record):
    """A registered manifest, as it was given."""

    KEY = "module/{}@{}"
    manifest: dict[str, Value]
    tick: int
    proposal: int


@dataclass(frozen=True, slots=True)
class ActiveRecord(Record):
    """The version of a module that is in force."""

    KEY = "active/{}"
    version: str


@dataclass(frozen=True, slots=True)
class ModuleStateRecord(Record):
    """What a reducer keeps between calls."""

    KEY = "modstate/{}"
    state: bytes


@dataclass(frozen=True, slots=True)
class RowRecord(Record):
    """A row that a module keeps, under its table and key: any data, as it is encoded."""

    KEY = "row/{}/{}"
    data: bytes

    @classmethod
    def decode(cls, data: bytes) -> Self:
        """Returns the row."""
        return cls(data)

    def encode(self) -> bytes:
        """Returns the row as it is."""
        return self.data


@dataclass(frozen=True, slots=True)
class RowCount(Record):
    """How many rows a table of a module has."""

    KEY = "rows/{}/{}"
    count: int = 0


@dataclass(frozen=True, slots=True)
class RowTotals(Record):
    """How many rows a module has in all its tables, and how many have changed since it was put in force."""

    KEY = "rowtotal/{}"
    count: int = 0
    changed: int = 0


@dataclass(frozen=True, slots=True)
class EarlierRow(RowRecord):
    """What a row was when the module was put in force, null for none: a rollback puts it back."""

    KEY = "was/{}/{}"  # no longer than that of the row, which may be as long as keys can be


@dataclass(frozen=True, slots=True)
class PreviousRecord(Record):
    """What a module was until this tick; an empty version was none."""

    KEY = "previous/{}"
    version: str
    state: bytes
    tick: int


@dataclass(frozen=True, slots=True)
class ManifestRecord(Record):
    """The world's manifest, and how many modules are active."""

    KEY = "manifest"
    version: int = 1
    content: dict[str, Value] = dataclasses.field(default_factory=dict)
    active: int = 0

    @property
    def hash(self) -> str:
        """The content id of version and content: what a proposal names as its base."""
        return manifest_hash(self.version, self.content)


@dataclass(frozen=True, slots=True)
class ProposalRecord(Record):
    """A proposal on top of the manifest ``base``, with its shadow report."""

    KEY = "proposal/{:020d}"
    state: str
    author: str
    key_id: str
    base: str
    report: dict[str, Value]
    approvals: list[dict[str, Value]]
    reason: str
    tick: int


@dataclass(frozen=True, slots=True)
class ChangesRecord(Record):
    """What an open proposal would change; of a closed one only the events tell."""

    KEY = "proposal/{:020d}/changes"
    changes: dict[str, Value]


@dataclass(frozen=True, slots=True)
class ProposalCount(Record):
    """The number that the next proposal gets, and how many are open."""

    KEY = "proposals"
    next: int = 1
    open: int = 0


@dataclass(frozen=True, slots=True)
class CapabilityRecord(Record):
    """A grant for kinds of effects, up to a last tick (0: for ever).

    ``signers`` are the ids of the keys whose receipts settle effects under it, besides those of governance.
    """

    KEY = "capability/{}"
    kinds: list[Value]
    expires_tick: int
    signers: list[Value] = dataclasses.field(default_factory=list)


@dataclass(frozen=True, slots=True)
class PolicyRecord(Record):
    """The rules that every effect must pass: the first that names it decides, none denies it."""

    KEY = "policies"
    rules: list[Value] = dataclasses.field(default_factory=list)


@dataclass(frozen=True, slots=True)
class ResourceRecord(Record):
    """How much of a resource an agent has."""

    KEY = "resource/{}/{}"
    amount: int = 0


@dataclass(frozen=True, slots=True)
class EffectRecord(Record):
    """An effect that waits for its receipt, since a tick.

    The parameters are in the event ``effect.queued`` of that tick. After ``expires_tick`` (0: never) no receipt counts.
    """

    KEY = "effect/{:020d}"
    module_id: str
    kind: str
    tick: int
    cap_ref: str
    params_hash: str
    expires_tick: int
    ref: str = ""


@dataclass(frozen=True, slots=True)
class EffectDue(Record):
    """The number of an effect, under the tick after which it expires."""

    KEY = "effect-due/{:020d}/{:020d}"
    intent: int


@dataclass(frozen=True, slots=True)
class EffectCount(Record):
    """The number that the next intent gets, and how many wait for their receipt."""

    KEY = "effects"
    next: int = 1
    pending: int = 0


def manifest_hash(version: int, content: dict[str, Value]) -> str:
    """Returns the content id of a manifest."""
    return content_id(encode_value({"version": version, "content": content}))


def read_manifest(tree: Tree) -> ManifestRecord:
    """Returns the world's manifest; that of a world without one has version 1 and no content."""
    return ManifestRecord.read(tree) or ManifestRecord()


# Effect receipts, signed by the executor of the effect.
#
# It repeats what the effect is (kind, hash of the parameters, last tick), so that by itself it says what its signer
# claims to have done, and so that it cannot be taken for a receipt of anything else.

DONE = "done"
FAILED = "failed"
STATUSES = (DONE, FAILED)
MAX_RESULT_BYTES = 16 * 1024
MAX_RECEIPT_BYTES = MAX_RESULT_BYTES + 1024
MAX_COST_CENTS = 2**53 - 1


@message(50, "effect_receipt")
class EffectReceipt:
    """What became of an effect, signed by who carried it out; it names the effect's kind, parameters and last tick."""

    world_id: Id
    intent: U64  #: number of the effect
    kind: Kind  #: its kind
    params_hash: Hash  #: content id of its parameters
    expires_tick: U64  #: its last tick, 0 for none
    status: ShortText  #: done or failed
    result: Value  #: what came of it, for the module
    cost_cents: U64 | None  #: what it cost, if that is known
    public_key: PublicKey
    signature: Signature


def params_hash_of(params: Value) -> str:
    """Returns the content id of the parameters of an effect, which its receipt names."""
    return content_id(encode_value(params))


def make_receipt(
    effect: EffectRecord, *, world_id: str, intent: int, status: str, result: Value, cost_cents: int | None = None
) -> EffectReceipt:
    """Returns a receipt that still has to be signed (``sign_receipt``)."""
    return EffectReceipt(
        world_id=world_id,
        intent=intent,
        kind=effect.kind,
        params_hash=effect.params_hash,
        expires_tick=effect.expires_tick,
        status=status,
        result=result,
        cost_cents=cost_cents,
        public_key=bytes(32),
        signature=b"",
    )


def sign_receipt(receipt: EffectReceipt, signer: Signer) -> bytes:
    """Returns the signed receipt as the action ``effect.settle`` carries it; raises what ``parse_receipt`` raises."""
    data = encode(sign(receipt, signer))
    parse_receipt(data)
    return data


def receipt_id(receipt: EffectReceipt) -> str:
    """Returns the content id of a signed receipt."""
    return content_id(encode(receipt))


def parse_receipt(data: Value, field: str = "receipt") -> EffectReceipt:
    """Returns the receipt of these bytes, whose signature is not looked at yet.

    Raises InvalidField for what is no receipt, TooLarge beyond ``MAX_RESULT_BYTES`` of result.
    """
    if not isinstance(data, bytes):
        raise InvalidField("must be the bytes of an effect_receipt", field=field)
    if len(data) > MAX_RECEIPT_BYTES:
        raise TooLarge(f"{len(data)} bytes exceed the limit of {MAX_RECEIPT_BYTES}", field=field)
    try:
        found = decode(EffectReceipt, data, limit=MAX_RECEIPT_BYTES)
    except AgentWorldError as error:
        # The text becomes part of the ledger, so it must not be that of a library.
        raise InvalidField("is not the encoding of an effect_receipt", field=field) from error
    if found.status not in STATUSES:
        raise InvalidField(f"must be {' or '.join(STATUSES)}", field=f"{field}.status")
    if found.cost_cents is not None and found.cost_cents > MAX_COST_CENTS:
        raise InvalidField(f"must be at most {MAX_COST_CENTS}", field=f"{field}.cost_cents")
    check_size({"payload": {"result": found.result}}, f"{field}.result", MAX_RESULT_BYTES)
    return found
