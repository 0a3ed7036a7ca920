"""Statuses of World, Validator and MembershipKey, as the operator writes them.

They are declared for the resource definitions, and for the limits of their lists.
"""

from __future__ import annotations

from typing import Annotated

from agentworld_core.dataclass import dataclass
from agentworld_core.manifests.fields import (
    Unused,
    choice,
    content_identifier,
    integer,
    items,
    key_identifier,
    matching,
    moment,
    names,
    section,
    text,
)

MAX_ALERT_CODE = 64

Number = Annotated[int | None, integer(0, 2**53 - 1)]
# Of nodes or keys. No limit of a world counts here: a status must be taken also while something is wrong.
Count = Annotated[int | None, integer(0, 1_000_000)]
Time = Annotated[str, moment]
Hash = Annotated[str, content_identifier]
KeyId = Annotated[str, key_identifier]
Word = Annotated[str, matching("[A-Z][A-Za-z0-9]*", "is not a word", "", maxLength=64)]
ObjectName = Annotated[str, text(253)]
Id = Annotated[str, text(63, minLength=1)]
NodeNames = Annotated[tuple[str, ...], names(text(63), 256)]


@dataclass(frozen=True, kw_only=True)
class Condition:
    """One statement about this resource."""

    type: Word  #: What the statement is about.
    #: True, False, or Unknown while it is not known.
    status: Annotated[str, choice("True", "False", "Unknown")]
    observed_generation: Number = None  #: Generation of the spec that was checked.
    last_transition_time: Time  #: When the status last changed.
    reason: Word  #: A stable word for programs.
    message: Annotated[str, text(4096)]  #: What it means and what to do, for people.


Conditions = Annotated[tuple[Condition, ...], items(section(Condition), 16, by=["type"])]


@dataclass(frozen=True, kw_only=True)
class Head:
    """The newest block that a validator has."""

    height: Number = None  #: Height of the block.
    block_hash: Hash = ""  #: Hash (BLAKE3) of the block.


@dataclass(frozen=True, kw_only=True)
class WorldHead(Head):
    """The newest committed block."""

    state_root: Hash = ""  #: Hash of the whole state of the world after the block.
    time: Time = ""  #: Time that the block states.
    term: Number = None  #: Term of the writer, as in sequencer.term, in which it was proposed.
    signers: Count = None  #: How many validators have signed that it is committed.


@dataclass(frozen=True, kw_only=True)
class Writer:
    """The validator that orders the actions (the writer), as its Lease says."""

    holder: ObjectName = ""  #: Name of the writer; empty while there is none.
    term: Number = None  #: Number of its term, which only grows: so nodes refuse a former writer.
    lease: ObjectName = ""  #: Name of the Lease.


@dataclass(frozen=True, kw_only=True)
class ValidatorCounts:
    """The validators."""

    desired: Count = None  #: How many there should be, those made by hand included.
    ready: Count = None  #: How many are ready.
    in_sync: Count = None  #: How many have the newest block.
    quorum: Number = None  #: Weight that has to agree.
    tolerates: Count = None  #: How many may fail while blocks go on.
    summary: Annotated[str, text(16)] = ""  #: Ready and desired in one word, such as 3/4.
    #: In a shared world, the weight that can vote and that of all parties, such as 3/4. There quorum and tolerates are
    #: of the whole world too, and the other fields of this party.
    votes: Annotated[str, text(48)] = ""


@dataclass(frozen=True, kw_only=True)
class Party:
    """One party, as the nodes of this one see it."""

    name: Id  #: Its name.
    members: NodeNames = ()  #: Ids of its validators.
    weight: Number = None  #: Weight of their votes.
    present: Number = None  #: Weight of those that can vote now.
    height: Number = None  #: Newest block that one of them is known to have.


@dataclass(frozen=True, kw_only=True)
class DirectoryState:
    """The signed list of members and their keys (directory) that is in force."""

    epoch: Number = None  #: Its number (epoch); each change of members or keys brings the next.
    hash: Hash = ""  #: Its hash (BLAKE3).
    applied_by: Count = None  #: How many nodes apply it.


@dataclass(frozen=True, kw_only=True)
class Revocation:
    """One revoked key."""

    key_id: KeyId  #: Id of the key.
    reason: Annotated[str, text(256)] = ""  #: Why it was revoked.
    revoked_at: Time = ""  #: When it was revoked.
    statement: Hash = ""  #: Hash (BLAKE3) of the signed statement.
    applied_by: Count = None  #: How many nodes refuse the key.
    pending_nodes: NodeNames = ()  #: Nodes that have not confirmed.


@dataclass(frozen=True, kw_only=True)
class Comparison:
    """The last comparison of revoked keys."""

    last_checkpoint_time: Time = ""  #: When nodes last told each other checksums of the revoked keys they know.
    last_reconcile_time: Time = ""  #: When revocations were last compared.
    next_reconcile_time: Time = ""  #: When they are compared next.
    drained: Number = None  #: Validators whose checksum was compared.
    in_sync: Number = None  #: Validators that agreed, the one that compared included.
    diverged: Number = None  #: Validators that did not agree.
    merged: Number = None  #: Revocations that were taken over.
    rejected: Number = None  #: Validators in whose name somebody else sent a checksum.


@dataclass(frozen=True, kw_only=True)
class Replay:
    """One validator, and the schedule by which its dead letters are replayed."""

    target_node: Id  #: Name of the Validator.
    last_replay_time: Time = ""  #: When its dead letters were last replayed.
    next_replay_time: Time = ""  #: When they are replayed next; absent while there are none, or before the first time.
    #: Whether the next run begins with a letter that was crowded out.
    prefer_capacity_evicted: bool | None = None
    dead_letters: Number = None  #: Dead letters that are left.
    pending: Number = None  #: Alerts that wait for delivery.
    delivered: Number = None  #: Alerts that arrived.
    dropped: Number = None  #: Alerts that were given up.
    suppressed: Number = None  #: Findings that were counted in the next alert about the same, instead of raising one.
    replayed_total: Number = None  #: Dead letters that were ever replayed.
    holder: ObjectName = ""  #: Who replays and holds the Lease for it, the operator or else the node itself.
    #: With spec.replay.adaptive, what was changed last, and why.
    decision: Annotated[str, text(1024)] = ""


@dataclass(frozen=True, kw_only=True)
class Emitted:
    """One node and code."""

    node: Id  #: The node.
    code: Annotated[str, text(MAX_ALERT_CODE, minLength=1)]  #: What the alert is about.
    time: Time  #: When it was last raised.


@dataclass(frozen=True, kw_only=True)
class AlertCounters:
    """What became of all alerts."""

    accepted: Number = None  #: Alerts that were taken in.
    delivered: Number = None  #: Alerts that arrived.
    pending: Number = None  #: Alerts that wait.
    dead: Number = None  #: Alerts that are dead letters.
    dropped: Number = None  #: Alerts that were given up.


@dataclass(frozen=True, kw_only=True)
class Alerts:
    """The alerts of all validators."""

    #: When an alert was last raised, for each node and code.
    last_emitted: Annotated[tuple[Emitted, ...], items(section(Emitted), 512, by=["node", "code"])] = ()
    suppressed: Number = None  #: Findings that were counted in the next alert about the same, instead of raising one.
    #: What became of all alerts, each counted once for each sink: accepted = delivered + pending + dead + dropped.
    counters: AlertCounters | None = None


@dataclass(frozen=True, kw_only=True)
class Evidence:
    """One proof."""

    hash: Hash  #: Hash (BLAKE3) of the proof.
    height: Number = None  #: Height of the two votes or proposals.
    term: Number = None  #: Term of the writer, as in sequencer.term.
    attempt: Number = None  #: Which attempt in this term to decide the block.
    #: What was signed twice: a proposal of a block, or a vote of the first phase (prevote) or the second (precommit).
    phase: Annotated[str, text(32)] = ""
    first_block_hash: Hash = ""  #: Block of one of them; absent for none.
    second_block_hash: Hash = ""  #: Block of the other; absent for none.
    observed_time: Time = ""  #: When it was found.
    #: Both signed messages, as agentworld evidence check reads them. They are the base64 of the encoded Equivocation of
    #: the wire, at most 944 characters.
    proof: Annotated[str, text(1024, pattern="^[A-Za-z0-9+/]+={0,2}$")] = ""


@dataclass(frozen=True, kw_only=True)
class WorldEvidence(Evidence):
    """One proof."""

    validator: Id  #: Id of the validator that signed both.


@dataclass(frozen=True, kw_only=True)
class Observers:
    """The observers."""

    ready: Count = None  #: How many are ready.
    #: Host and port for agentworld observe --peer; absent while the peer port is not open to the outside of the
    #: cluster.
    address: Annotated[str, text(512)] = ""


@dataclass(frozen=True, kw_only=True)
class Storage:
    """How many validators hold the whole world."""

    #: Validators that hold it, as they found when they last read their disks, and the bucket.
    holders: Count = None
    #: How many should, 3 or all if there are fewer. Give more validators the role storage where it is not reached.
    wanted: Count = None
    missing: Number = None  #: Blocks, and parts of them, that validators lack and fetch from others.
    #: Validators with the role storage that do not hold it yet, or do not answer.
    pending_nodes: NodeNames = ()
    #: Whether the bucket of spec.storage.objectStore holds it too. It is one of the holders if it has the keys as well.
    bucket_complete: bool | None = None
    #: Last block up to which the bucket has all: these come back if everything else is lost.
    bucket_height: Number = None
    #: Why nodes cannot use the bucket, new blocks do not get there, or no world could begin from it, and what to do.
    bucket_problem: Annotated[str, text(1024)] = ""
    #: When the bucket last held all blocks. A world that makes none says so once an hour.
    bucket_time: Time = ""


@dataclass(frozen=True, kw_only=True)
class Endpoints:
    """Where the world is reached."""

    gateway: Annotated[str, text(2048)] = ""  #: URL of the gateway inside the cluster.


@dataclass(frozen=True, kw_only=True)
class Wait:
    """Something that the World waits for, and that should end by itself."""

    id: Id  #: Identifies the wait. It changes when the wait makes progress.
    condition: Word  #: Type of the condition that waits.
    deadline: Time  #: When Degraded reports the wait, with the reason ProgressDeadlineExceeded.


@dataclass(frozen=True, kw_only=True)
class WorldStatus:
    """What the world is; derived, and made again when lost."""

    observed_generation: Number = None  #: Generation of the spec that this status speaks of.
    #: What is true of this resource right now: Ready, Initialized, Progressing, Degraded, QuorumAvailable, Moving,
    #: DirectoryConverged, RevocationsConverged, AlertsDelivered, Paused, FaultTolerant and FieldsEffective.
    conditions: Conditions = ()
    #: The deadline of each wait that should end by itself.
    waits: Annotated[tuple[Wait, ...], items(section(Wait), 16, by=["id"])] = ()
    phase: Annotated[str, text(32)] = ""  #: One word that sums up the conditions, for people.
    genesis_hash: Hash = ""  #: Hash (BLAKE3) of the genesis, with which the world begins; set once.
    head: WorldHead | None = None  #: The newest committed block.
    sequencer: Writer | None = None  #: The validator that orders the actions (the writer), as its Lease says.
    validators: ValidatorCounts | None = None  #: The validators.
    #: With spec.join, who this party is: public keys and addresses, signed. It is no secret; send it to the others.
    card: Annotated[str, text(2**17)] = ""
    #: With spec.join, the parties of the world.
    parties: Annotated[tuple[Party, ...], items(section(Party), 256, by=["name"])] = ()
    selector: Annotated[str, text(1024)] = ""  #: Selector of the validators' pods, for the scale subresource.
    directory: DirectoryState | None = None  #: The signed list of members and their keys (directory) that is in force.
    #: The last 1,024 revoked keys, and who has not confirmed them.
    revocations: Annotated[tuple[Revocation, ...], items(section(Revocation), 1024, by=["keyId"])] = ()
    revoked_keys: Count = None  #: How many keys are revoked.
    #: The last comparison of the revoked keys of all validators. Its times move only when the status changes otherwise;
    #: agentworld revocations status shows them as they are.
    reconcile: Comparison | None = None
    #: Alerts and dead letters of each validator that ever had an alert. Each is counted once for each sink.
    replay: Annotated[tuple[Replay, ...], items(section(Replay), 256, by=["targetNode"])] = ()
    dead_letters: Number = None  #: Alerts of all nodes that no receiver took (dead letters).
    alerts: Alerts | None = None  #: The alerts of all validators.
    #: Proofs that validators signed twice, the first 16 that were found, each with both signed messages. A node shows
    #: those that it holds at /v1/evidence.
    evidence: Annotated[tuple[WorldEvidence, ...], items(section(WorldEvidence), 16, by=["hash"])] = ()
    observers: Observers | None = None  #: The observers; absent without any.
    #: How many validators hold the whole world, that is all blocks with all that belongs to them.
    storage: Storage | None = None
    endpoints: Endpoints | None = None  #: Where the world is reached.


PHASES = ("Pending", "Starting", "Syncing", "Voting", "Serving", "Lagging", "Draining", "Suspended", "Failed")


@dataclass(frozen=True, kw_only=True)
class ValidatorStatus:
    """What the validator is; derived, and made again when lost."""

    observed_generation: Number = None  #: Generation of the spec that this status speaks of.
    #: What is true of this resource right now: Ready, InSync, Member, KeyReady and Degraded.
    conditions: Conditions = ()
    phase: Annotated[str, choice(*PHASES)] = ""  #: Where it is in its life.
    peer_id: Annotated[str, text(128)] = ""  #: Network identity (libp2p peer id).
    public_key: Annotated[str, text(128)] = ""  #: Public key with which it signs, 64 hex digits.
    pod: ObjectName = ""  #: Name of its pod.
    lease: ObjectName = ""  #: Not used.
    head: Head | None = None  #: The newest block that it has.
    lag: Number = None  #: Blocks that it is behind the world.
    directory_epoch: Number = None  #: Number of the list of members (directory) that it applies.
    revoked_set_hash: Hash = ""  #: Checksum of the revoked keys that it knows.
    last_seen_time: Time = ""  #: When it was last heard of.
    #: Proofs that it signed twice, the first 16 that were found, each with both signed messages. A node shows those
    #: that it holds at /v1/evidence.
    evidence: Annotated[tuple[Evidence, ...], items(section(Evidence), 16, by=["hash"])] = ()


STATES = ("Pending", "Trusted", "Active", "Retiring", "Retired", "Revoked")


@dataclass(frozen=True, kw_only=True)
class Key:
    """One key."""

    key_id: KeyId  #: Id of the key.
    generation: Annotated[int | None, integer(1, 1_000_000)] = None  #: Its number; each rotation brings the next.
    public_key: Annotated[str, text(128)] = ""  #: Its public key, 64 hex digits.
    #: Pending (no node trusts it yet), Trusted, Active (it signs), Retiring (another one signs, and it still counts),
    #: Retired (it does not count any more) or Revoked.
    state: Annotated[str, choice(*STATES)] = ""
    not_before: Time = ""  #: From when on it signs.
    not_after: Time = ""  #: Until when it is trusted.
    revoked_at: Time = ""  #: When it was revoked.
    reason: Annotated[str, text(256)] = ""  #: Why it was revoked.
    acknowledged_by: Count = None  #: How many nodes confirmed its state.
    pending_nodes: NodeNames = ()  #: Nodes that have not confirmed its state.


@dataclass(frozen=True, kw_only=True)
class MembershipKeyStatus:
    """What the key is; derived, and made again when lost."""

    observed_generation: Number = None  #: Generation of the spec that this status speaks of.
    #: What is true of this resource right now: Ready, Rotating, RevocationsConverged and Degraded.
    conditions: Conditions = ()
    active_key_id: KeyId = ""  #: Id of the key that signs now.
    active_generation: Annotated[int | None, integer(1, 1_000_000)] = None  #: Generation of the key that signs now.
    public_key: Annotated[str, text(128)] = ""  #: Public key of the key that signs now, 64 hex digits.
    keys: Annotated[tuple[Key, ...], items(section(Key), 64, by=["keyId"])] = ()  #: All keys of this name.
    next_rotation_time: Time = ""  #: Time of the next regular rotation.
    #: When the pending rotation or revocation counts as stalled, and Degraded becomes True.
    progress_deadline: Time = ""
    #: Entries of spec.revoked that match no key of the world. They have revoked nothing, and may be removed.
    unknown_key_ids: Annotated[tuple[str, ...], names(key_identifier, 256)] = ()
    failures: Annotated[int | None, integer(0, 1_000_000), Unused()] = None  #: Failed tries of the step at hand.
    #: When the step at hand is tried again.
    next_attempt_time: Annotated[str, moment, Unused()] = ""
