"""The status schemas of the custom resources.

The operator builds each status as a plain dictionary, so these classes are never instantiated. They declare the fields
for the CRDs, and the list lengths to which the operator truncates a status before it writes it.
"""

from __future__ import annotations

from typing import Annotated, Any

from agentworld_core.dataclass import dataclass
from agentworld_core.manifests.fields import (
    Check,
    choice,
    content_identifier,
    date_time,
    integer,
    items,
    key_identifier,
    mapping,
    matching,
    section,
    text,
    unique_strings,
)

MAX_ALERT_CODE = 64
MAX_TERMINATIONS = 32
MAX_KNOWN_PROBLEMS = 64
MAX_PROBLEM_LENGTH = 1024

Number = Annotated[int | None, integer(0, 2**53 - 1)]
# A number of nodes or keys. The bound is far above a world's limits, because the API server must also accept the status
# of a world that violates them.
Count = Annotated[int | None, integer(0, 1_000_000)]
Time = Annotated[str, date_time]
Hash = Annotated[str, content_identifier]
KeyId = Annotated[str, key_identifier]
CamelCaseWord = Annotated[str, matching("[A-Z][A-Za-z0-9]*", "is not a CamelCase word", "", maxLength=64)]
ObjectName = Annotated[str, text(253)]
Id = Annotated[str, text(63, minLength=1)]
NodeNames = Annotated[tuple[str, ...], unique_strings(text(63), 256)]


@dataclass(frozen=True, kw_only=True)
class Condition:
    """One aspect of the current state of this resource."""

    type: CamelCaseWord  #: Type of the condition, such as Ready.
    #: Status of the condition: True, False or Unknown.
    status: Annotated[str, choice("True", "False", "Unknown")]
    #: The metadata.generation of the resource for which the condition was evaluated.
    observed_generation: Number = None
    last_transition_time: Time  #: Time at which the condition last changed its status.
    reason: CamelCaseWord  #: Stable, machine-readable reason for the status, in CamelCase.
    #: Human-readable explanation of the status, with the steps to take if there is a problem.
    message: Annotated[str, text(4096)]


Defaults = Annotated[Any, Check(mapping, {"type": "object", "x-kubernetes-preserve-unknown-fields": True})]
Conditions = Annotated[tuple[Condition, ...], items(section(Condition), 32, unique_by=["type"])]


@dataclass(frozen=True, kw_only=True)
class Head:
    """The latest block that one validator has committed."""

    height: Number = None  #: Height of the block.
    block_hash: Hash = ""  #: BLAKE3 hash of the block.


@dataclass(frozen=True, kw_only=True)
class WorldHead(Head):
    """The latest committed block of the world."""

    state_root: Hash = ""  #: Root hash of the world's state after the block.
    time: Time = ""  #: Timestamp of the block.
    term: Number = None  #: Leader term in which the block was proposed. See status.sequencer.term.
    signers: Count = None  #: Number of validators that signed the block's commit certificate.


@dataclass(frozen=True, kw_only=True)
class LeaderStatus:
    """The current leader, which is the validator that orders actions, according to its Lease."""

    #: Id of the validator that holds the Lease and is therefore the leader. Empty while there is no leader.
    holder: ObjectName = ""
    #: Term of the leader. It increases with each change of leader, which lets nodes reject a previous leader.
    term: Number = None
    lease: ObjectName = ""  #: Name of the Lease that is used for leader election.


@dataclass(frozen=True, kw_only=True)
class ValidatorCounts:
    """The number, readiness and fault tolerance of a world's validators."""

    desired: Count = None  #: Number of voting validators that the world should have, including manually created ones.
    ready: Count = None  #: Number of voting validators that are ready.
    in_sync: Count = None  #: Number of voting validators that are in sync with the latest block.
    quorum: Number = None  #: Total voting weight that is required to commit a block.
    #: Number of validators that can fail without stopping block production. It follows from the voting weights and the
    #: fault model, and does not decrease while validators are down.
    tolerates: Count = None
    summary: Annotated[str, text(16)] = ""  #: Ready and desired validators in short form, such as 3/4.
    #: Available and total voting weight of all parties, such as 3/4. Set only in a shared world, where quorum and
    #: tolerates also cover all parties, and the other fields cover only this party.
    votes: Annotated[str, text(48)] = ""


@dataclass(frozen=True, kw_only=True)
class Party:
    """One party of a shared world, as observed by the nodes that this World resource runs."""

    name: Id  #: Name of the party.
    members: NodeNames = ()  #: Ids of the party's validators.
    weight: Number = None  #: Total voting weight of the party's validators.
    present: Number = None  #: Voting weight of the party's validators that can currently vote.
    height: Number = None  #: Highest block that any of the party's validators is known to have.


@dataclass(frozen=True, kw_only=True)
class DirectoryState:
    """The active membership directory, which is the signed list of validators and their keys."""

    epoch: Number = None  #: Epoch of the directory. Each change of members or keys increases it by one.
    hash: Hash = ""  #: BLAKE3 hash of the directory.
    applied_by: Count = None  #: Number of nodes, including gateways and observers, that have activated this directory.


@dataclass(frozen=True, kw_only=True)
class Revocation:
    """A revoked key, and how far its revocation has spread to the nodes."""

    key_id: KeyId  #: Id of the revoked key.
    reason: Annotated[str, text(256)] = ""  #: Reason that was given for the revocation.
    revoked_at: Time = ""  #: Time at which the key was revoked.
    statement: Hash = ""  #: BLAKE3 hash of the revocation statement, excluding its signatures.
    #: Number of nodes, including gateways and observers, that have confirmed that they reject the key.
    applied_by: Count = None
    #: Nodes that have not confirmed the revocation yet. Suspended and leaving validators are not listed.
    pending_nodes: NodeNames = ()
    stopped_nodes: NodeNames = ()  #: Validators that are suspended or hibernated, and have not confirmed it yet.


@dataclass(frozen=True, kw_only=True)
class RevocationComparison:
    """The result of the latest comparison of the validators' lists of revoked keys."""

    #: Time of the latest checkpoint, in which a node sends its peers a checksum of the revoked keys that it knows.
    last_checkpoint_time: Time = ""
    #: Time of the latest comparison. One elected validator runs it, every spec.revocation.reconcileInterval.
    last_reconcile_time: Time = ""
    next_reconcile_time: Time = ""  #: Time at which the next comparison is due.
    #: Number of validators whose checksums were compared, which is the sum of inSync and diverged. Validators that did
    #: not respond are not counted.
    drained: Number = None
    #: Number of validators that knew the same revoked keys as the validator that ran the comparison, including that
    #: validator itself.
    in_sync: Number = None
    diverged: Number = None  #: Number of validators that knew a different set of revoked keys.
    merged: Number = None  #: Number of revocations that the comparing validator adopted from the others.
    #: Number of validators for which a checkpoint failed signature verification, which suggests impersonation.
    rejected: Number = None


@dataclass(frozen=True, kw_only=True)
class ReplayStatus:
    """The alert counters of one validator, and the replay schedule of its dead letters."""

    target_node: Id  #: Name of the Validator that this entry describes.
    last_replay_time: Time = ""  #: Time at which the validator's dead letters were last replayed.
    #: Time at which the next replay is due, which is lastReplayTime plus spec.replay.interval. Not set before the first
    #: replay, while there are no dead letters, or while spec.replay.suspend is true.
    next_replay_time: Time = ""
    #: Whether the next replay starts with a dead letter that was evicted from a full queue, instead of a dead letter
    #: that exhausted its delivery attempts. See spec.replay.maxRetryLimitExceededStreak.
    prefer_capacity_evicted: bool | None = None
    dead_letters: Number = None  #: Number of dead letters that the validator currently holds.
    pending: Number = None  #: Number of alerts that are queued for delivery.
    delivered: Number = None  #: Number of alerts that were delivered.
    dropped: Number = None  #: Number of dead letters that were deleted without being delivered.
    #: Number of repeated alerts that were suppressed and counted in a later alert. See
    #: spec.revocation.alerts.suppressWindow.
    suppressed: Number = None
    replayed_total: Number = None  #: Total number of dead letters that have been replayed.
    #: Holder of the Lease that coordinates this validator's replays: the operator, or the validator itself while it
    #: runs a replay on its own schedule. Not set while the Lease is free.
    holder: ObjectName = ""
    #: Latest adjustment of the replay settings, and the reason for it. Set only with spec.replay.adaptive.
    decision: Annotated[str, text(1024)] = ""


@dataclass(frozen=True, kw_only=True)
class EmittedAlert:
    """The latest alert with one combination of node and code."""

    node: Id  #: Id of the node that the alert is about.
    code: Annotated[str, text(MAX_ALERT_CODE, minLength=1)]  #: Code that identifies the kind of alert.
    time: Time  #: Time at which the alert was last raised.


@dataclass(frozen=True, kw_only=True)
class AlertCounters:
    """The number of alerts in each delivery state, summed over all validators."""

    accepted: Number = None  #: Number of alerts that were accepted for delivery.
    delivered: Number = None  #: Number of alerts that were delivered.
    pending: Number = None  #: Number of alerts that are queued for delivery.
    dead: Number = None  #: Number of alerts that are currently dead letters.
    dropped: Number = None  #: Number of dead letters that were deleted without being delivered.


@dataclass(frozen=True, kw_only=True)
class Alerts:
    """A summary of the alerts of all validators."""

    #: Time at which an alert was last raised, for each combination of node and code.
    last_emitted: Annotated[
        tuple[EmittedAlert, ...], items(section(EmittedAlert), 512, unique_by=["node", "code"])
    ] = ()
    #: Number of repeated alerts that were suppressed and counted in a later alert. See
    #: spec.revocation.alerts.suppressWindow.
    suppressed: Number = None
    #: Number of alerts in each delivery state. An alert is counted once per sink, and accepted = delivered + pending +
    #: dead + dropped.
    counters: AlertCounters | None = None


@dataclass(frozen=True, kw_only=True)
class Evidence:
    """Proof of equivocation: two conflicting votes or proposals that this validator signed."""

    hash: Hash  #: BLAKE3 hash of the proof.
    height: Number = None  #: Block height of the two conflicting messages.
    term: Number = None  #: Leader term of the two messages. See status.sequencer.term of the World.
    attempt: Number = None  #: Number of the consensus attempt (round) within that term.
    #: Kind of message that was signed twice: a block proposal, a first-phase vote (prevote) or a second-phase vote
    #: (precommit).
    phase: Annotated[str, text(32)] = ""
    #: Hash of the block in the first message. Not set if that message is a vote for no block.
    first_block_hash: Hash = ""
    #: Hash of the block in the second message. Not set if that message is a vote for no block.
    second_block_hash: Hash = ""
    observed_time: Time = ""  #: Time at which the operator first saw the proof.
    #: Both signed messages, in the form that `agentworld evidence check` reads: the Equivocation wire message in
    #: base64, at most 944 characters long.
    proof: Annotated[str, text(1024, pattern="^[A-Za-z0-9+/]+={0,2}$")] = ""


@dataclass(frozen=True, kw_only=True)
class WorldEvidence(Evidence):
    """Proof of equivocation: two conflicting votes or proposals that one validator signed."""

    validator: Id  #: Id of the validator that signed both messages.


@dataclass(frozen=True, kw_only=True)
class Observers:
    """The readiness and the external address of a world's observers."""

    ready: Count = None  #: Number of observer pods that are ready.
    #: Host and port to pass to `agentworld observe --peer`. Not set unless the peer port is exposed outside the
    #: cluster.
    address: Annotated[str, text(512)] = ""


@dataclass(frozen=True, kw_only=True)
class Storage:
    """How well the ledger is replicated across the validators and the bucket."""

    #: Number of complete copies of the ledger: validators that had all of it when they last checked their disks, plus
    #: the bucket.
    holders: Count = None
    #: Target number of complete copies: 3, or the number of validators if that is lower. If holders stays below it,
    #: give more validators the role storage.
    wanted: Count = None
    #: Number of blocks and parts of blocks that validators are missing and are fetching from their peers.
    missing: Number = None
    #: Validators with the role storage that do not have a complete copy yet, or do not respond.
    pending_nodes: NodeNames = ()
    #: Approximate time until the first validator fills its volume or reaches maxBlobBytes at the recent rate, up to
    #: one year. Absent while it is unknown.
    seconds_left: Number = None
    #: Whether the bucket in spec.storage.objectStore holds the complete ledger, except for the blocks within the
    #: recovery point. The bucket counts toward holders only if it also has a key backup, or if you supplied all keys
    #: yourself.
    bucket_complete: bool | None = None
    #: Height up to which the bucket holds every block. These blocks can be restored if all nodes are lost.
    bucket_height: Number = None
    #: Description of a problem with the bucket, and how to fix it. Set if nodes cannot use the bucket, if new blocks do
    #: not reach it, or if the world could not be restored from it.
    bucket_problem: Annotated[str, text(1024)] = ""
    #: Time at which the bucket was last known to hold all blocks. In a world that produces no blocks, it is updated
    #: once an hour.
    bucket_time: Time = ""
    bucket_location: Annotated[str, text(4096)] = ""  #: Endpoint, bucket and prefix that the other fields describe.
    #: Number of old blocks that no running node has fetched yet after a restore. While this is set, keep the bucket
    #: from which the World was restored.
    bucket_needed_blocks: Number = None
    #: Estimated time until a node has these blocks, such as 2h5m. Not set while the nodes make no progress.
    bucket_needed_for: Annotated[str, text(32)] = ""
    #: Recovery point that the running nodes apply, such as 30s. See spec.backup.recoveryPoint.
    recovery_point: Annotated[str, text(32)] = ""


@dataclass(frozen=True, kw_only=True)
class Endpoints:
    """The addresses at which clients reach the world."""

    gateway: Annotated[str, text(2048)] = ""  #: URL of the gateway Service inside the cluster.


@dataclass(frozen=True, kw_only=True)
class TokenStatus:
    """One bearer token, and the Secret that holds its value."""

    name: Id  #: Name of the token.
    role: Annotated[str, text(16)] = ""  #: Role of the token: Read, Submit or Player.
    secret_name: ObjectName = ""  #: Name of the Secret that holds the token.
    secret_key: ObjectName = ""  #: Key of the Secret's entry that holds the token.
    #: Whether the Secret holds a valid token. If it does not, the AccessApplied condition gives the cause.
    accepted: bool | None = None
    #: Generation of the value in the Secret. Set only for a generated token.
    generation: Annotated[int | None, integer(1, 1_000_000)] = None
    #: Time from which the value before the last rotation is rejected. Set only during the overlap of a generated token.
    previous_expiry_time: Time = ""


@dataclass(frozen=True, kw_only=True)
class CertificateStatus:
    """The certificate that gateways and observers serve."""

    secret_name: ObjectName = ""  #: Name of the Secret in spec.gateway.tls.
    ca_config_map_name: ObjectName = ""  #: ConfigMap whose entry ca.crt has the CA of a generated certificate.
    not_after: Time = ""  #: Time at which the certificate expires. Not set while there is no usable certificate.
    fingerprint: Annotated[str, text(64)] = ""  #: SHA-256 hash of the certificate, as 64 hex digits.


@dataclass(frozen=True, kw_only=True)
class PlayersStatus:
    """The player tokens that the nodes accept."""

    ticket_secret_name: Annotated[str, text(253)] = ""  #: Secret with the key that signs tickets.
    #: Serial of the latest revocation of a player's tokens. Set only while all nodes enforce the current policy.
    revocation_serial: Number = None
    issuer: Annotated[str, text(512)] = ""  #: Issuer whose tokens are accepted besides tickets.
    issuers: Annotated[tuple[str, ...], items(text(512), 16)] = ()  #: All issuers whose tokens are accepted.


@dataclass(frozen=True, kw_only=True)
class AccessStatus:
    """The access policy that the nodes were given. The AccessApplied condition tells whether all of them enforce it."""

    #: Role of clients without a token: None, Read, Submit or Player.
    anonymous: Annotated[str, text(16)] = ""
    #: Tokens of spec.gateway.access, or the token default if that field is omitted. Their values are only in Secrets.
    tokens: Annotated[tuple[TokenStatus, ...], items(section(TokenStatus), 64, unique_by=["name"])] = ()
    players: PlayersStatus | None = None  #: Player tokens. Not set without spec.gateway.access.players.
    certificate: CertificateStatus | None = None  #: Certificate that is served. Not set without spec.gateway.tls.
    peers: Annotated[str, text(16)] = ""  #: Nodes that may connect to the peer port: Anyone or Members.


@dataclass(frozen=True, kw_only=True)
class Wait:
    """An operation that the World is waiting for, and that is expected to finish without intervention."""

    id: Id  #: Identifier of the operation. It changes when the operation makes progress, which restarts the deadline.
    condition: CamelCaseWord  #: Type of the condition that reports the operation.
    #: Time after which the Degraded condition reports the operation, with the reason ProgressDeadlineExceeded.
    deadline: Time


@dataclass(frozen=True, kw_only=True)
class Termination:
    """The end of a node's container or pod that the operator has not requested."""

    pod: ObjectName  #: Name of the pod.
    reason: CamelCaseWord  #: Reason of the Event: OutOfMemory, NodeExited, PodEvicted or PodDisrupted.
    time: Time  #: Time of the termination.
    id: Id  #: Identifier of the termination.


@dataclass(frozen=True, kw_only=True)
class KnownProblem:
    """A problem that stays in the conditions until a check shows that it has ended."""

    reason: CamelCaseWord  #: Reason of the condition.
    message: Annotated[str, text(MAX_PROBLEM_LENGTH)]  #: Last known message.
    node: ObjectName = ""  #: Node that has the problem.
    subject: Annotated[str, text(512)] = ""  #: Identifier of the key, bucket or edit that it concerns.


@dataclass(frozen=True, kw_only=True)
class WorldStatus:
    """Most recently observed state of the World. The operator derives it, and rebuilds it if it is lost."""

    observed_generation: Number = None  #: The metadata.generation of the resource that this status describes.
    #: Current conditions of the World: Ready, Initialized, Progressing, Degraded, QuorumAvailable, Moving,
    #: DirectoryConverged, RevocationsConverged, AlertsDelivered, Paused, FaultTolerant, FieldsEffective and
    #: AccessApplied. If they apply, there are also CertificateValid, ExposedUnprotected, LimitsApplied, RulesFailing
    #: and SecretsExposed.
    conditions: Conditions = ()
    #: Operations in progress that are expected to finish without intervention, each with its deadline.
    waits: Annotated[tuple[Wait, ...], items(section(Wait), 16, unique_by=["id"])] = ()
    #: One-word summary of the conditions, for display: Pending, Starting, Ready, Progressing, Degraded, QuorumLost,
    #: Paused, Hibernated or Invalid. Use the conditions in scripts.
    phase: Annotated[str, text(32)] = ""
    #: BLAKE3 hash of the genesis, the signed first document that identifies the world. It is set once.
    genesis_hash: Hash = ""
    #: Latest committed block. It keeps its last known value while the nodes are unreachable.
    head: WorldHead | None = None
    #: Current leader, which is the validator that orders actions, according to its Lease. Not set in a shared world,
    #: where the validators take turns.
    sequencer: LeaderStatus | None = None
    validators: ValidatorCounts | None = None  #: Number, readiness and fault tolerance of the validators.
    #: Signed card of this party, with its public keys and addresses. It contains no secrets; send it to the other
    #: parties. Set only with spec.join.
    card: Annotated[str, text(2**17)] = ""
    #: Parties of the shared world. Set only with spec.join.
    parties: Annotated[tuple[Party, ...], items(section(Party), 256, unique_by=["name"])] = ()
    selector: Annotated[str, text(1024)] = ""  #: Label selector of the validator pods, for the scale subresource.
    #: Active membership directory, which is the signed list of validators and their keys.
    directory: DirectoryState | None = None
    #: The most recently revoked keys, each with the nodes that have not confirmed the revocation.
    revocations: Annotated[tuple[Revocation, ...], items(section(Revocation), 1024, unique_by=["keyId"])] = ()
    revoked_keys: Count = None  #: Total number of revoked keys.
    #: Ids of the active modules that neither a WorldModule nor the genesis declares. At most 64 are listed.
    undeclared_modules: Annotated[tuple[str, ...], items(text(256), 64)] = ()
    #: Internal record of the proposals for the limits in spec.governance.
    limits_checkpoint: Annotated[str, text(4096)] = ""
    #: Result of the latest revocation reconciliation, which compares the validators' lists of revoked keys. Its times
    #: are updated only when another part of the status changes; `agentworld revocations status` shows the current
    #: times.
    reconcile: RevocationComparison | None = None
    #: Alert delivery counters and dead letter replay schedule of each validator that has ever raised an alert. A dead
    #: letter is an alert that could not be delivered, and a replay sends it again. An alert is counted once per sink.
    #: An unreachable validator keeps its last known entry.
    replay: Annotated[tuple[ReplayStatus, ...], items(section(ReplayStatus), 256, unique_by=["targetNode"])] = ()
    #: Number of dead letters on all validators. A dead letter is an alert that could not be delivered.
    dead_letters: Number = None
    alerts: Alerts | None = None  #: Summary of the alerts of all validators.
    #: The first 16 proofs that validators signed conflicting messages, each with both messages. A node serves the
    #: proofs that it holds at /v1/evidence.
    evidence: Annotated[tuple[WorldEvidence, ...], items(section(WorldEvidence), 16, unique_by=["hash"])] = ()
    #: Latest OOM kill, exit, eviction and disruption of each pod, newest first.
    terminations: Annotated[tuple[Termination, ...], items(section(Termination), MAX_TERMINATIONS)] = ()
    #: Internal record of the problems that outlast their nodes.
    known_problems: Annotated[tuple[KnownProblem, ...], items(section(KnownProblem), MAX_KNOWN_PROBLEMS)] = ()
    #: Readiness and address of the observers. Not set if the world has no observers.
    observers: Observers | None = None
    #: Replication of the ledger across the validators and the bucket. A complete copy has all blocks and all data that
    #: they refer to.
    storage: Storage | None = None
    #: Addresses at which clients reach the world. Not set if the world has no gateways.
    endpoints: Endpoints | None = None
    #: Tokens, certificate and peer setting that the nodes were given.
    access: AccessStatus | None = None
    defaults: Defaults = None  #: Values from the chart's worldDefaults that apply to this World.


VALIDATOR_PHASES = ("Pending", "Starting", "Syncing", "Voting", "Serving", "Lagging", "Draining", "Suspended", "Failed")


@dataclass(frozen=True, kw_only=True)
class ValidatorStatus:
    """Most recently observed state of the Validator. The operator derives it, and rebuilds it if it is lost."""

    observed_generation: Number = None  #: The metadata.generation of the resource that this status describes.
    #: Current conditions of the Validator: Ready, InSync, Member, KeyReady and Degraded.
    conditions: Conditions = ()
    #: Current phase of the validator: Pending (its pod is not running yet), Starting (it does not respond or cannot
    #: vote yet), Syncing (it is catching up or waiting to become a member), Voting, Serving (it is in sync, but does
    #: not have the role validator), Lagging (it is a member and has fallen behind), Draining (it is leaving the world),
    #: Suspended, or Failed (its image cannot be pulled, or its node keeps crashing or cannot write to its volume).
    phase: Annotated[str, choice(*VALIDATOR_PHASES)] = ""
    peer_id: Annotated[str, text(128)] = ""  #: Network identity of the node, as a libp2p peer id.
    public_key: Annotated[str, text(128)] = ""  #: Public key of the validator's active signing key, as 64 hex digits.
    pod: ObjectName = ""  #: Name of the validator's pod. Not set while the pod does not exist.
    head: Head | None = None  #: Latest block that the validator has committed.
    lag: Number = None  #: Number of blocks by which the validator is behind the world's latest block.
    directory_epoch: Number = None  #: Epoch of the membership directory that is active on the validator.
    revoked_set_hash: Hash = ""  #: Checksum of the set of revoked keys that the validator knows.
    #: WebAssembly engine and CPU architecture of the validator, such as "wasmtime 51.0.0 on x86_64".
    engine: Annotated[str, text(128)] = ""
    #: Time at which the validator last responded to the operator. It is updated only when another part of the status
    #: changes.
    last_seen_time: Time = ""
    #: The first 16 proofs that this validator signed conflicting messages, each with both messages. A node serves the
    #: proofs that it holds at /v1/evidence.
    evidence: Annotated[tuple[Evidence, ...], items(section(Evidence), 16, unique_by=["hash"])] = ()
    defaults: Defaults = None  #: Values from the chart's worldDefaults that apply to this validator.


MAX_LISTED_GENERATIONS = 64
KEY_STATES = ("Pending", "Trusted", "Active", "Retiring", "Retired", "Revoked")


@dataclass(frozen=True, kw_only=True)
class KeyGeneration:
    """The state of one generation of this key."""

    key_id: KeyId  #: Id of the key.
    #: Generation number of the key. It increases with each rotation.
    generation: Annotated[int | None, integer(1, 1_000_000)] = None
    public_key: Annotated[str, text(128)] = ""  #: Public key, as 64 hex digits.
    #: Lifecycle state of the key: Pending (not trusted by any node yet), Trusted (trusted, but not signing yet), Active
    #: (signing), Retiring (replaced, but still trusted), Retired (no longer trusted) or Revoked.
    state: Annotated[str, choice(*KEY_STATES)] = ""
    not_before: Time = ""  #: Time at which the key started signing.
    not_after: Time = ""  #: Time until which the key is trusted. Set once its successor has started signing.
    revoked_at: Time = ""  #: Time at which the key was revoked.
    reason: Annotated[str, text(256)] = ""  #: Reason that was given for the revocation.
    #: Number of nodes that have confirmed the key's revocation or, if the key is not revoked, the latest membership
    #: directory.
    acknowledged_by: Count = None
    #: Nodes that have not yet confirmed the key's revocation or, if the key is not revoked, the latest membership
    #: directory.
    pending_nodes: NodeNames = ()


@dataclass(frozen=True, kw_only=True)
class MembershipKeyStatus:
    """Most recently observed state of the MembershipKey. The operator derives it, and rebuilds it if it is lost."""

    observed_generation: Number = None  #: The metadata.generation of the resource that this status describes.
    #: Current conditions of the MembershipKey: Ready, Rotating, RevocationsConverged and Degraded.
    conditions: Conditions = ()
    active_key_id: KeyId = ""  #: Id of the active key, which is the key that currently signs.
    active_generation: Annotated[int | None, integer(1, 1_000_000)] = None  #: Generation of the active key.
    public_key: Annotated[str, text(128)] = ""  #: Public key of the active key, as 64 hex digits.
    #: Generations of this key, oldest first. Only the latest 64 are listed.
    keys: Annotated[
        tuple[KeyGeneration, ...], items(section(KeyGeneration), MAX_LISTED_GENERATIONS, unique_by=["keyId"])
    ] = ()
    next_rotation_time: Time = ""  #: Time of the next scheduled rotation. Not set if no rotation is scheduled.
    #: Time at which the pending creation, rotation or revocation of a key is considered stalled, and the Degraded
    #: condition becomes True. Not set while nothing is pending.
    progress_deadline: Time = ""
    #: Ids in spec.revoked that match no key of the world. These entries have revoked nothing, and may be removed.
    unknown_key_ids: Annotated[tuple[str, ...], unique_strings(key_identifier, 256)] = ()
    #: Ids in spec.revoked that may be removed to make room. The ledger records these old revocations permanently.
    archived_key_ids: Annotated[tuple[str, ...], unique_strings(key_identifier, 256)] = ()


@dataclass(frozen=True, kw_only=True)
class ModuleSummary:
    """Shortened status fields of a WorldModule."""

    source_hash: Annotated[str, text(64)] = ""  #: First 12 digits of status.sourceHash.
    for_clients: Annotated[str, text(128)] = ""  #: First entry of status.forClients, and the number of further ones.


@dataclass(frozen=True, kw_only=True)
class WorldModuleStatus:
    """Most recently observed state of the WorldModule. The operator derives it, and rebuilds it if it is lost."""

    observed_generation: Number = None  #: The metadata.generation of the resource that this status describes.
    #: Current conditions of the WorldModule: Ready, Reconciling, Stalled, Degraded and SecurityFixMissing.
    conditions: Conditions = ()
    version: Annotated[str, text(64)] = ""  #: Version of the module that is active in the world.
    #: Hash of the files and parameters from which the active version was built. Not set if the active version was not
    #: deployed from this resource.
    source_hash: Annotated[str, text(64)] = ""
    #: Release of agent-world that built the active version from Python, such as 0.7.0. It is `unknown` for a release
    #: that is newer than the operator, and not set for other WebAssembly. If several releases build the same code, it
    #: is the first of them.
    built_by: Annotated[str, text(64)] = ""
    #: Probable mistakes that the build has found in the Python source, each with its file, line and remedy. They do not
    #: stop the deployment. At most 16 are listed.
    build_warnings: Annotated[tuple[str, ...], items(text(1024), 16)] = ()
    since_height: Number = None  #: Height of the block since which the version has been active.
    #: Time by which the change must reach the gateways, or else Stalled becomes True. Only set during that wait.
    progress_deadline: Time = ""
    proposal: Number = None  #: Number of the governance proposal for the latest change.
    #: Effects of the latest change on clients, such as new, changed and removed actions. At most 32 are listed.
    for_clients: Annotated[tuple[str, ...], items(text(1024), 32)] = ()
    #: Governance keys or parties whose approval the open proposal still lacks.
    missing_signatures: Annotated[tuple[str, ...], items(text(256), 64)] = ()
    summary: ModuleSummary | None = None  #: Shortened fields for the columns of `kubectl get`.


@dataclass(frozen=True, kw_only=True)
class AgentKeyStatus:
    """Most recently observed state of the AgentKey. If it is lost, the change is made again unless it is in effect."""

    observed_generation: Number = None  #: The metadata.generation of the resource that this status describes.
    conditions: Conditions = ()  #: Current conditions of the AgentKey: Ready, Reconciling, Stalled and KeyReused.
    #: Progress of the change, with which the operator recognizes drift or a rejection. The format is internal.
    checkpoint: Annotated[str, text(128)] = ""
    #: Height of the block in which the change came into effect. It is 0 for a change that a fork has inherited.
    since_height: Number = None
    #: Time by which the change must reach the gateways, or else Stalled becomes True. Only set during that wait.
    progress_deadline: Time = ""
    #: Whether an agent has ever registered with this id. If it is false unexpectedly, check spec.agentId for a typo.
    registered: bool | None = None
    proposal: Number = None  #: Number of the governance proposal for the change.
    #: Governance keys or parties whose approval the open proposal still lacks.
    missing_signatures: Annotated[tuple[str, ...], items(text(256), 64)] = ()
