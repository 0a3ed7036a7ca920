"""Status conditions of the custom resources: types, reasons and constructors."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from agentworld_core.dataclass import dataclass
from agentworld_util.clock import timestamp

TRUE, FALSE, UNKNOWN = "True", "False", "Unknown"
MAX_MESSAGE_LENGTH = 2048

StoredConditions = Mapping[str, Mapping[str, Any]]
"""The conditions that were last written to a status, keyed by condition type."""


# The following names are a stable interface, which programs match on. docs/reference/conditions.md is generated from
# their comments, by hack/reference/conditions.py. These labels divide a comment into parts:
#
# - "World (True)" and the like start the description of a condition type for one kind, and give its healthy status.
# - "Reason" starts the meaning of a reason that is also a condition type. Other reasons need no label.
# - "Step" starts the meaning of a step of a key rotation.
# - "Action" starts the remedy. A reason without a remedy is informational.
# - "Event" gives the type of the Kubernetes Event that the operator emits with this reason.

# Condition types.

#: World (True): Enough validators can vote, and a gateway is ready. A hibernated World has no such condition.
#: Validator (True): The validator is voting, and its pod is ready. A suspended validator has no such condition.
#: MembershipKey (True): The key is used for signing. The condition is `Unknown` while no node confirms that the key is
#: trusted, and absent while the World is hibernated.
#: WorldModule (True): The module that the source describes is active, and has reached every ready gateway. The
#: condition is absent while the World is paused or hibernated.
#: AgentKey (True): Governance has assigned the key or banned the agent, and the change has reached every ready gateway.
#: Once the change is made, the condition is absent while the World is paused or hibernated.
READY = "Ready"

#: World (True): The genesis exists. The message contains the genesis hash.
INITIALIZED = "Initialized"

#: World (False): A change is in progress. If a change is waiting for you, as with the reason `RolloutPending`, the
#: condition is `False`.
PROGRESSING = "Progressing"

#: World (False): The World has at least one problem. The message lists all problems, starting with the most urgent.
#: Validator (False): The cluster rejects the validator's pod or volume, the pod fails to run or has been `Pending` or
#: `Terminating` for five minutes, or the volume is full, nearly full, locked or stuck. The condition is `Unknown` while
#: the node does not respond.
#: MembershipKey (False): The key is unusable, its Secret contains a new key, or its creation, rotation or revocation
#: has not finished by `status.progressDeadline`, which is five minutes after the operation started.
#: WorldModule (False): Rules of the active version fail. This does not affect `Ready`. The condition is absent until a
#: node has reported on that version.
DEGRADED = "Degraded"

#: World (True): Enough validators can vote to commit a block.
QUORUM_AVAILABLE = "QuorumAvailable"

#: World (True): All nodes use the latest membership directory, which is the signed list of validators and keys.
DIRECTORY_CONVERGED = "DirectoryConverged"

#: World (True): All nodes reject every revoked key.
#: MembershipKey (True): All nodes reject the keys that this MembershipKey revokes.
REVOCATIONS_CONVERGED = "RevocationsConverged"

#: World (True): There are no dead letters (undelivered alerts), and the Secret of every alert sink exists.
ALERTS_DELIVERED = "AlertsDelivered"

#: World (True): Blocks are being committed, or no block is due. If the world is stalled, the reason is one of the
#: consensus progress states.
MOVING = "Moving"

#: World (False): `spec.paused` is set, so the operator makes no changes.
#: Reason: `spec.paused` of the World is set, so changes are not applied. The nodes keep running.
#: Action: Set `spec.paused` to false to resume reconciliation.
PAUSED = "Paused"

#: World (True): Every field that the manifest sets has an effect.
FIELDS_EFFECTIVE = "FieldsEffective"

#: World (True): The world can tolerate the loss of one more validator. Suspended and unreachable validators count as
#: lost, except during a planned restart. While the condition is `True`, its reason tells whether the loss of one
#: Kubernetes node or zone would stop the world.
FAULT_TOLERANT = "FaultTolerant"

#: World (True): Every running node enforces the current certificate, tokens and peer settings.
ACCESS_APPLIED = "AccessApplied"

#: World (True): The world has the limits in `spec.governance.fuelLimit` and `spec.governance.maxStateBytes`. The
#: condition exists only with one of these fields.
LIMITS_APPLIED = "LimitsApplied"

#: World (True): The certificate in `spec.gateway.tls` is usable and not about to expire. The condition exists only with
#: that field.
CERTIFICATE_VALID = "CertificateValid"

#: World (False): The world is reachable from outside the cluster without TLS, or in a way that bypasses its tokens.
#: This is only a warning, and the condition is absent otherwise.
EXPOSED_UNPROTECTED = "ExposedUnprotected"

#: World (False): Rules of an active module fail. This is only a warning, and the condition is absent otherwise.
#: Reason: Calls of a module's rules, migrations or view fail. The message names the file, the line and the type of the
#: exception, but not its text, which can quote private state.
#: Action: Correct the rules. See docs/operations/monitoring.md.
#: Event: Warning.
RULES_FAILING = "RulesFailing"

#: World (False): The rules keep secrets, but anyone can read them. This is only a warning, and the condition is absent
#: otherwise.
#: Reason: An active module has a view or a private table, and a client without a token or any peer can read the world.
#: Action: Give players only the role `Player`, and remove `spec.network.peers: Anyone`. See
#: docs/guides/private-state.md.
#: Event: Warning.
SECRETS_EXPOSED = "SecretsExposed"

#: WorldModule (False): The active code lacks a security fix. This is only a warning, and the condition is absent
#: otherwise.
#: Reason: The release in `status.builtBy` has put its own rule API into the module, and a later one has corrected it.
#: Action: Rebuild the module. See docs/operations/upgrades.md.
#: Event: Warning.
SECURITY_FIX_MISSING = "SecurityFixMissing"

#: AgentKey (False): The agent has had this key before. This is only a warning, and the condition is absent otherwise.
#: Reason: Every copy of the former key works again, as does any action that it has signed and that was never executed.
#: Action: Unless you are sure that the key has not leaked, assign a new one.
#: Event: Warning.
KEY_REUSED = "KeyReused"

#: Validator (True): The validator has all blocks.
IN_SYNC = "InSync"

#: Validator (True): The validator is listed in the membership directory.
MEMBER = "Member"

#: Validator (True): The validator has a signing key that is not revoked.
KEY_READY = "KeyReady"

#: MembershipKey (False): The key is being rotated, and the reason names the current rotation step. If the rotation is
#: blocked, the reason names the cause instead, such as `NodesUnreachable`, `Paused` or `Hibernated`.
ROTATING = "Rotating"

#: World (False): The operator is applying a change, or the World is not ready, so deployment tools wait. See
#: docs/operations/gitops.md.
#: Validator (False): The validator is starting, joining, leaving or being updated.
#: MembershipKey (False): The key is being created, a rotation has not switched to the new key, or a revocation is not
#: confirmed.
#: WorldModule (False): The module is being built or deployed, or waits for its World, its source or an approval.
#: AgentKey (False): The change is being made, or waits for its World or for signatures.
RECONCILING = "Reconciling"

#: World (False): The manifest cannot take effect until you fix the cause, so deployment tools report a failure. The
#: operator keeps retrying. The condition is `Unknown` while a new problem may still be temporary.
#: Validator (False): The validator cannot start, or a change cannot be applied to it.
#: MembershipKey (False): The key cannot be created, rotated or revoked.
#: WorldModule (False): The module cannot be built or deployed, or was changed by hand.
#: AgentKey (False): The change cannot be made, or a later proposal has overridden it.
STALLED = "Stalled"

# Reasons of the condition Rotating, in the order of a rotation. The steps that wait are named by the rotation
# planner, in agentworld_core.membership.rotation.

#: Step: The key of the new generation is being created.
MAKE_KEY = "MakeKey"

#: Step: A membership directory that adds the new key, or removes the old key, is being published.
PUBLISH_DIRECTORY = "PublishDirectory"

#: Step: The rotation is waiting for another change of the membership directory to become active.
ANOTHER_CHANGE_PENDING = "AnotherChangePending"

#: Step: The nodes named in the message have not confirmed the new key yet.
NODES_TO_CONFIRM = "NodesToConfirm"

#: Step: Signing is being switched to the new key.
SWITCH_SIGNING = "SwitchSigning"

#: Step: The validator has not started to sign with the new key yet.
SIGNER_TO_SWITCH = "SignerToSwitch"

#: Step: The new key is active, and the old key stays trusted until `spec.rotation.overlap` has passed.
OVERLAP = "Overlap"

# Reasons of conditions. Some are also reasons of events.

#: The condition is healthy.
AS_EXPECTED = "AsExpected"

#: The manifests are invalid or contradict each other. The last valid ones stay active.
#: Action: Correct the fields that the message names. See docs/operations/managing-worlds.md.
#: Event: Warning.
INVALID_SPEC = "InvalidSpec"

#: A key or a network identity is missing or unusable.
#: Action: Restore it before you restart a pod. See docs/operations/disaster-recovery.md.
#: Event: Warning.
INVALID_KEY = "InvalidKey"

#: A module for the genesis (the first block) is missing or invalid.
#: Action: Create or correct the module that the message names.
#: Event: Warning.
INVALID_GENESIS = "InvalidGenesis"

#: A party of a shared world does not have the genesis yet.
#: Action: Follow the next step in the message. See docs/operations/multi-party-worlds.md.
WAITING_FOR_GENESIS = "WaitingForGenesis"

#: A former world with the same name exists, as the keys and volumes of a deleted World or in the bucket.
#: Action: Resume it, or give the new World another name or prefix. See docs/operations/managing-worlds.md and
#: docs/operations/backup-and-restore.md.
FORMER_WORLD = "FormerWorld"

#: The backup that `spec.restore` specifies cannot be used, or the bucket of a new World cannot be checked for a former
#: world. No resources are created meanwhile.
#: Action: Fix the cause in the message. See docs/operations/backup-and-restore.md.
NOT_RESTORED = "NotRestored"

#: A new world has started, but neither the operator nor a node has been able to check its bucket for a former world
#: of the same name.
#: Action: Fix the cause in the message. See docs/operations/backup-and-restore.md.
BUCKET_UNCHECKED = "BucketUnchecked"

#: The backup has missed its recovery point, or the bucket does not accept blocks, does not return pruned blocks, or has
#: no key backup because `spec.backup.recipients` is empty.
#: Action: Check the bucket. If nodes are still uploading older blocks, the condition clears automatically, and
#: `status.storage.bucketHeight` shows their progress. See docs/operations/backup-and-restore.md.
NOT_BACKED_UP = "NotBackedUp"

#: A volume is at least 80% full, and either it is not expanded automatically or its resize has not finished within five
#: minutes.
#: Action: Increase `storage.size` or `storage.maxSize`. See docs/operations/scaling.md.
VOLUME_NEARLY_FULL = "VolumeNearlyFull"

#: Resizing or deleting a PersistentVolumeClaim has not finished within five minutes.
#: Action: Run `kubectl describe pvc` to find the cause.
VOLUME_STUCK = "VolumeStuck"

#: The world's state uses at least 80% of its maximum size.
#: Action: Delete data from the state, or raise the limit. See docs/operations/sizing.md.
STATE_NEARLY_FULL = "StateNearlyFull"

#: An object that does not belong to the World has a name that the World needs.
#: Action: Rename the object, or give the World another name.
FOREIGN_OBJECT = "ForeignObject"

#: A Secret of `spec.agentKeySecrets` was deleted or has no valid seed. The operator does not replace a lost seed.
#: Action: Restore the Secret from a backup, or remove its name from the list.
AGENT_KEYS_MISSING = "AgentKeysMissing"

#: The World that `spec.world` refers to does not exist in the namespace.
#: Action: Create the World.
WORLD_MISSING = "WorldMissing"

#: Keys are being created, or pods or nodes are starting.
STARTING = "Starting"

#: The validator is fetching blocks. If this takes long, check its log.
SYNCING = "Syncing"

#: The validator is being added to the membership directory, and will then vote.
JOINING = "Joining"

#: The validator is being removed from the membership directory. Its pod is deleted afterward.
LEAVING = "Leaving"

#: The validator is voting.
VOTING = "Voting"

#: The node has only the `storage` role, so it does not vote.
SERVING = "Serving"

#: The pod is stopped because `spec.suspend` is set. The validator keeps its data and remains a member.
SUSPENDED = "Suspended"

#: All nodes are stopped because `spec.hibernated` is set.
#: Action: Set `spec.hibernated` to false to resume the world.
HIBERNATED = "Hibernated"

#: Some validators cannot vote.
#: Action: Check the conditions of these Validators.
NODES_NOT_READY = "NodesNotReady"

#: A node is not responding.
#: Action: Check its pod or process, and the network.
NODES_UNREACHABLE = "NodesUnreachable"

#: Too few validators can vote, so no blocks are committed.
#: Action: Bring the validators that the message names back online.
#: Event: Warning.
QUORUM_LOST = "QuorumLost"

#: A validator that the quorum needs is in a planned restart.
#: Action: Wait for the validator. If it does not come back, the reason changes to `QuorumLost`.
RESTARTING = "Restarting"

#: All nodes have lost the newest blocks, or all of their blocks.
#: Action: Recover the blocks. See docs/operations/disaster-recovery.md.
BLOCKS_LOST = "BlocksLost"

#: The world stops if it loses one validator, or one party of a shared world.
#: Action: Bring unavailable validators back online, or add validators or parties. See docs/operations/scaling.md and
#: docs/operations/multi-party-worlds.md.
NO_FAULT_TOLERATED = "NoFaultTolerated"

#: The world survives the loss of any one validator, but not that of the Kubernetes node in the message. That node runs
#: too many validators, all gateways, or all validators that store the history.
#: Action: Move a pod to another node. See docs/operations/scaling.md.
SHARED_NODE = "SharedNode"

#: The world survives the loss of any one Kubernetes node, but not that of the zone in the message.
#: Action: Move a pod to another zone, if the cluster has enough zones. See docs/operations/scaling.md.
SHARED_ZONE = "SharedZone"

#: The world survives the loss of any one validator, but the operator cannot tell where all validators run.
#: Action: Let the operator read Nodes, or give every Kubernetes node a zone label. See docs/operations/scaling.md.
PLACEMENT_UNKNOWN = "PlacementUnknown"

#: Validators that other parties run are unreachable or behind.
#: Action: Ask their administrators to bring them back online.
OTHERS_AWAY = "OthersAway"

#: A validator has no connection to a running validator of another party, and hears of it only through third parties.
#: Action: Check the addresses, firewalls and NetworkPolicies of both parties.
PARTY_UNREACHABLE = "PartyUnreachable"

#: This party is new or was removed. It follows the shared world, but does not vote until the other parties have
#: admitted it.
#: Action: Send the party's card to another party. See docs/operations/multi-party-worlds.md.
NOT_ADMITTED = "NotAdmitted"

#: The cluster cannot pull an image.
#: Action: Check the image name, the registry, and the Helm value `imagePullSecrets` or `spec.image.pullSecrets`.
IMAGE_PULL_FAILED = "ImagePullFailed"

#: A node keeps crashing, or would crash after a pending update.
#: Action: Read the error in the message and the node's log.
NODE_CRASHING = "NodeCrashing"

#: A pod cannot be scheduled on any Kubernetes node, or its volume is missing.
#: Action: Add capacity to the cluster, or change the pod's resources or placement. See docs/operations/scaling.md.
UNSCHEDULABLE = "Unschedulable"

#: The API server rejects an object, for example because of a quota.
#: Action: Correct the World's spec, or change the quota or policy. The operator retries automatically.
OBJECTS_REFUSED = "ObjectsRefused"

#: The Ingress or HTTPRoute that `spec.gateway` asks for cannot be written, or its Gateway refuses it. The nodes are not
#: affected.
#: Action: Follow the message. See docs/operations/exposing-a-world.md.
ROUTE_FAILED = "RouteFailed"

#: The CA bundle is missing or invalid, or a pod template refers to a ConfigMap, Secret or entry that does not exist.
#: Action: Create or correct the object that the message names.
REFERENCE_UNUSABLE = "ReferenceUnusable"

#: The world cannot tolerate the loss of the validators that you are removing.
#: Action: Keep these validators, or follow the remedy in the message. See docs/operations/scaling.md.
REMOVAL_REFUSED = "RemovalRefused"

#: A new weight or fault model would stop the world while validators are unreachable, or would give one party too many
#: votes.
#: Action: Bring the validators back online, or revert the change.
CHANGE_REFUSED = "ChangeRefused"

#: A protocol upgrade is waiting for validators that are not running, or whose release lacks that version.
#: Action: Start or upgrade these validators. See docs/operations/upgrades.md.
UPGRADE_PENDING = "UpgradePending"

#: Some pods run a release that cannot be upgraded by a rolling update. They keep running, and the operator neither
#: replaces nor creates a pod.
#: Action: Set `spec.hibernated` to true, wait until the pods have stopped, and set it back. If `spec.image` names that
#: release, change it first. See docs/operations/upgrades.md.
HIBERNATION_REQUIRED = "HibernationRequired"

#: A governance proposal in a shared world is waiting for its next step.
#: Action: Run the command in the message. See docs/guides/deploying-rules.md.
PROPOSAL_OPEN = "ProposalOpen"

#: An operation has made no progress before its deadline.
#: Action: Fix the cause that the message names. For the deadlines, see docs/reference/limits.md.
PROGRESS_DEADLINE_EXCEEDED = "ProgressDeadlineExceeded"

#: The revocation for an entry of `spec.revoked` is not signed yet, for example because the World is paused. The nodes
#: still accept the key.
#: Action: Fix the cause that the message names.
REVOCATION_PENDING = "RevocationPending"

#: The revocation would leave the world without a governance key, or would exceed the limit on revocations.
#: Action: To revoke the last governance key, rotate it first. See docs/operations/key-rotation.md.
REVOCATION_REFUSED = "RevocationRefused"

#: The key will be revoked after its replacement is trusted, so that the world keeps its quorum.
REPLACED_FIRST = "ReplacedFirst"

#: The nodes reject a signed revocation.
#: Action: Check the governance keys.
KEY_REFUSED = "KeyRefused"

#: An entry of `spec.revoked` matches no key of this world, so it revokes nothing. An entry that you add while no node
#: is responding has the reason `RevocationPending` until a node responds.
#: Action: If the key ID was mistyped, correct the entry. To replace an agent's key or to ban it, create an AgentKey.
#: Event: Warning.
UNKNOWN_KEY = "UnknownKey"

#: The Secret in `spec.secretRef` of a MembershipKey contains a key that is not in use.
#: Action: Increment `spec.generation` to rotate to that key. See docs/operations/key-rotation.md.
SECRET_CHANGED = "SecretChanged"  # noqa: S105 - a reason, not a secret

#: A ConfigMap that `spec.genesis` refers to has changed since the genesis was created. The change has no effect.
#: Action: Use a WorldModule to change the rules, and revert or delete the ConfigMap.
CONFIG_MAP_CHANGED = "ConfigMapChanged"

#: Pods run an outdated image or template. The rolling update is held by `spec.updateStrategy`, or is waiting for the
#: rolling updates of other Worlds.
#: Action: Wait, or change `spec.updateStrategy`. See docs/operations/upgrades.md and docs/operations/operator.md.
ROLLOUT_PENDING = "RolloutPending"

#: A rolling update is replacing pods after a change. If it is waiting, the message gives the cause. See
#: docs/operations/upgrades.md.
ROLLING = "Rolling"

#: A new membership directory is not active yet.
DIRECTORY_PENDING = "DirectoryPending"

#: The nodes reject the next membership directory, or it cannot be signed.
#: Action: Check the governance keys.
DIRECTORY_REFUSED = "DirectoryRefused"

#: A document needs signatures from governance keys that are kept outside the cluster, or from other parties.
#: Action: Ask the key holders to run the command in the message. See docs/operations/key-rotation.md.
SIGNATURES_MISSING = "SignaturesMissing"

#: A membership directory that waits for signatures makes a change that the manifests have since taken back.
#: Action: Do not sign the document, but delete it with the command in the message. A party waits until it expires.
DRAFT_OUTDATED = "DraftOutdated"

#: Some nodes have not confirmed a new membership directory or a revocation yet.
NODES_PENDING = "NodesPending"

#: The validators have different sets of revoked keys. Each validator automatically applies the missing revocations that
#: it can verify.
#: Action: If this persists, check the logs of the validators. See docs/operations/key-rotation.md.
NODES_DIVERGED = "NodesDiverged"

#: Keys are being rotated.
ROTATION = "Rotation"

#: A leadership transfer was requested and is pending.
LEADER_TRANSFER = "WriterTransfer"

#: Neither a validator nor governance signs with this key.
#: Action: List the key in `spec.governance.keys` of the World, or create the Validator that it refers to.
NOT_IN_USE = "NotInUse"

#: Some fields have no effect yet, are fixed by the genesis, or are overridden by the World's template for all
#: validators. This includes a `spec.restore` that came too late, or that lacks a backup.
#: Action: Remove or complete the fields that the message names.
NOT_YET_EFFECTIVE = "NotYetEffective"

#: The leader Lease was edited manually, and its holder is not a validator. A validator acquires the Lease after it
#: expires.
#: Action: Find out who edited the Lease.
UNKNOWN_LEADER = "UnknownWriter"

#: Enough validators can vote, but no validator holds the leader Lease.
#: Action: Check that the validators can reach the API server.
NO_LEADER = "NoWriter"

#: The term in the leader Lease was lowered manually. The nodes ignore the lower term.
#: Action: Find out who edited the Lease.
LEASE_EDITED = "LeaseEdited"

#: An alert sink refers to a Secret, or to an entry of a Secret, that does not exist.
#: Action: Create the Secret or the entry.
#: Event: Warning.
SINK_SECRET_MISSING = "SinkSecretMissing"  # noqa: S105 - a reason, not a secret

#: An alert sink does not accept alerts, so they are kept as dead letters.
#: Action: Repair the sink. The dead letters are then replayed automatically. See
#: docs/operations/alerts.md.
#: Event: Warning.
DEAD_LETTERS_GROWING = "DeadLettersGrowing"

#: A copy of a local world is running on the same machine with the same keys.
#: Action: Stop the copy.
WORLD_COPIED = "WorldCopied"

#: The supervisor of a local world cannot continue.
#: Action: Fix the error in the message.
SUPERVISOR_FAILED = "SupervisorFailed"

#: The operator has failed to reconcile the World for a minute. Conditions that were healthy are `Unknown`, and the rest
#: of the status is outdated. The reason remains until a reconcile succeeds. If the operator cannot acquire its Lease,
#: it only emits an event. A WorldModule or AgentKey has this reason when its own reconcile fails.
#: Action: Fix the error in the message.
#: Event: Warning.
RECONCILE_FAILED = "ReconcileFailed"

#: The code that the WorldModule describes is active.
#: Event: Normal.
ACTIVE = "Active"

#: The module of a deleted WorldModule is no longer active. Its state and rows are kept.
#: Event: Normal.
INACTIVE = "Inactive"

#: The source of the WorldModule is being built.
BUILDING = "Building"

#: The source of the WorldModule cannot be built. The previous rules stay active.
#: Action: Correct the file and line that the message names.
#: Event: Warning.
BUILD_FAILED = "BuildFailed"

#: A module, an agent's key or a limit is being uploaded, proposed, checked in a dry run, approved or applied.
#: It may also be in effect already, and have yet to reach the gateway that the message names.
DEPLOYING = "Deploying"

#: The proposal has passed its dry run, and `spec.approval` is `Manual`.
#: Action: Review `status.forClients`. Then set `spec.approval` to `Automatic`, or run the command in the message.
#: Event: Normal.
APPROVAL_PENDING = "ApprovalPending"

#: The proposal has failed its dry run. The previous rules or key stay active.
#: Action: Correct the source or the key, or fix the cause in the world. The dry run is repeated when a required
#: capability or the protocol version changes, or when another proposal is applied.
#: Event: Warning.
DRY_RUN_FAILED = "DryRunFailed"

#: A holder of a governance key has rejected the proposal.
#: Action: Edit the source, key or limit, or set the annotation `agentworld.dev/reapply` to a new value.
#: Event: Warning.
PROPOSAL_REJECTED = "ProposalRejected"

#: The world has refused a step of the deployment, for example because it has no room for the code.
#: Action: Fix the cause in the message, then set the annotation `agentworld.dev/reapply` to a new value.
#: Event: Warning.
DEPLOYMENT_REFUSED = "DeploymentRefused"

#: A later proposal has changed the module, key or limit. The change is kept, because it may answer an emergency.
#: Action: Edit the source, key or limit, or set the annotation `agentworld.dev/reapply` to a new value to
#: overwrite it.
#: Event: Warning.
DRIFTED = "Drifted"

#: The ConfigMap in `spec.source` of a WorldModule does not exist, or lacks the entry. The previous rules stay active.
#: Action: Create the ConfigMap, or correct `spec.source`.
SOURCE_MISSING = "SourceMissing"

#: Another WorldModule already manages the same module of the same World.
#: Action: Delete one of the two. The module stays active.
#: Event: Warning.
DUPLICATE_MODULE = "DuplicateModule"

#: A WorldModule, AgentKey or limit cannot be checked or applied, because its World is starting, waits for a protocol
#: upgrade, or does not commit blocks.
#: Action: If this persists, check the conditions of the World.
WORLD_NOT_READY = "WorldNotReady"

#: A WorldModule was deleted, but its module cannot be deactivated yet, for example because signatures are missing.
#: Action: Follow the message of the Event on the World.
#: Event: Warning.
DEACTIVATION_PENDING = "DeactivationPending"

#: A module is active, but neither a WorldModule nor the genesis declares it. It was published with a command or by
#: another party, or its WorldModule was lost. `status.undeclaredModules` of the World lists such modules.
#: Action: If this is not intended, create a WorldModule for the module, or run `agentworld module deactivate`.
#: Event: Normal.
MODULE_UNDECLARED = "ModuleUndeclared"

#: Governance has assigned the key of the AgentKey. The agent may have replaced it since.
#: Event: Normal.
KEY_ASSIGNED = "KeyAssigned"

#: Governance has banned the agent of the AgentKey.
#: Event: Normal.
AGENT_BANNED = "AgentBanned"

#: An AgentKey is in effect for an ID that no agent has ever registered.
#: Action: If you meant an existing agent, create an AgentKey with the correct `spec.agentId`.
#: Event: Warning.
AGENT_NOT_REGISTERED = "AgentNotRegistered"

#: Another AgentKey describes the same agent. A ban takes precedence, and otherwise the older resource.
#: Action: Edit the other AgentKey, or delete one of the two.
#: Event: Warning.
DUPLICATE_AGENT_KEY = "DuplicateAgentKey"

#: The protocol version of the world is too old for an AgentKey or a limit, so the previous key or limit stays.
#: Action: Set `spec.governance.rules` of the World. See docs/operations/upgrades.md.
#: Event: Warning.
PROTOCOL_TOO_OLD = "ProtocolTooOld"

#: Some nodes do not enforce the current certificate, tokens or peer settings yet.
#: Action: If this persists, check the nodes that the message names, and whether a rolling update is held.
ACCESS_PENDING = "AccessPending"

#: The Secret of a token is missing, malformed or cannot be written, or two tokens have the same value. All other tokens
#: and revocations are in effect.
#: Action: Create or correct the Secret that the message names.
#: Event: Warning.
TOKEN_UNUSABLE = "TokenUnusable"  # noqa: S105 - a reason, not a secret

#: Some nodes cannot fetch the signing keys of an issuer in `spec.gateway.access.players`. They keep the last keys for
#: 24 hours, and answer other tokens of that issuer with 503. Tickets and other issuers still work.
#: Action: Correct the issuer's URL, `spec.trust.caBundle` or the network, or wait until the issuer is back.
#: Event: Warning.
ISSUER_UNAVAILABLE = "IssuerUnavailable"

#: The Secret of `spec.gateway.tls` is missing or does not hold a certificate and its private key, or a generated CA
#: cannot be stored. The last usable certificate is served. Without one, gateways and observers accept no clients.
#: Action: Create or correct the Secret, or remove the obstacle that the message names.
#: Event: Warning.
CERTIFICATE_UNUSABLE = "CertificateUnusable"

#: The validity of the certificate in `spec.gateway.tls` has not begun. The certificate is loaded when it begins.
#: Action: Check the clocks of the cluster and of the issuer.
#: Event: Warning.
CERTIFICATE_NOT_YET_VALID = "NotYetValid"

#: The certificate in `spec.gateway.tls` has expired.
#: Action: Renew the certificate.
#: Event: Warning.
CERTIFICATE_EXPIRED = "Expired"

#: The certificate in `spec.gateway.tls` is about to expire. This is only a warning.
#: Action: Renew the certificate, or find out why its issuer has not renewed it.
#: Event: Warning.
CERTIFICATE_EXPIRING_SOON = "ExpiringSoon"

#: Clients need a token to submit actions, but an exposed peer port admits every node, or an exposed pod was started
#: without the access policy.
#: Action: Remove `spec.network.peers: Anyone`, or let the pods that the message names restart.
#: Event: Warning.
NO_ACCESS_CONTROL = "NoAccessControl"

#: An Ingress or an HTTPRoute exposes gateways that use plain HTTP, so others on the network may read the tokens.
#: Action: Set `spec.gateway.tls`.
#: Event: Warning.
NO_TLS = "NoTls"

# Reasons that were introduced for events. A few are also reasons of conditions.

#: The genesis was created.
#: Action: Save the genesis hash from the message, because auditors need it.
#: Event: Normal.
WORLD_INITIALIZED = "WorldInitialized"

#: The World has resumed an earlier world, either by adopting the objects of a deleted World or by restoring a backup.
#: Event: Normal.
FORMER_WORLD_ADOPTED = "FormerWorldAdopted"

#: A restore has left out a part of the backup, such as settings that governance has not signed.
#: Action: Follow the message.
#: Event: Warning.
RESTORE_WARNING = "RestoreWarning"

#: A different validator is now the leader, which orders the actions.
#: Event: Normal.
LEADER_CHANGED = "WriterChanged"

#: A requested leadership transfer has finished.
#: Event: Normal.
LEADER_TRANSFERRED = "WriterTransferred"

#: A requested leadership transfer was rejected, so the leader has not changed.
#: Action: Fix the cause in the message, and request the transfer again.
#: Event: Warning.
TRANSFER_REFUSED = "TransferRefused"

#: The leader Lease was deleted, and the operator has recreated it.
#: Action: Find out who deleted the Lease.
#: Event: Warning.
LEASE_MADE_AGAIN = "LeaseMadeAgain"

#: A node was OOM-killed.
#: Action: Increase `resources.limits.memory`. See docs/operations/sizing.md.
#: Event: Warning.
OUT_OF_MEMORY = "OutOfMemory"

#: A node has crashed or failed its liveness probe, and is restarted.
#: Action: Run `kubectl logs POD --previous`.
#: Event: Warning.
NODE_EXITED = "NodeExited"

#: The kubelet has evicted the pod of a node for lack of memory or disk space. The pod is replaced.
#: Action: Free that resource on the Kubernetes node, or request more of it.
#: Event: Warning.
POD_EVICTED = "PodEvicted"

#: A drain, a preemption, a taint or a shutdown has removed the pod of a node. The pod is replaced.
#: Event: Warning.
POD_DISRUPTED = "PodDisrupted"

#: A validator could not reach its volume for five minutes, for example because its Kubernetes node is gone, and has
#: started with an empty volume. No data is lost.
#: Action: Check the Kubernetes node that had the volume.
#: Event: Warning.
VOLUME_GIVEN_UP = "VolumeGivenUp"

#: A validator was added to the membership directory, and now has a vote.
#: Event: Normal.
VALIDATOR_JOINED = "ValidatorJoined"

#: A validator was removed from the membership directory, and no longer has a vote.
#: Event: Normal.
VALIDATOR_LEFT = "ValidatorLeft"

#: A rolling update has replaced the pod of a validator.
#: Event: Normal.
VALIDATOR_REPLACED = "ValidatorReplaced"

#: A new key is now used for signing.
#: Action: Unless `spec.backup` is set, back up the new Secret. See docs/operations/backup-and-restore.md.
#: Event: Normal.
KEY_ROTATED = "KeyRotated"

#: A key was revoked. If the key was in use, it is replaced automatically.
#: Event: Normal.
KEY_REVOKED = "KeyRevoked"

#: All nodes now reject a revoked key.
#: Event: Normal.
REVOCATION_CONVERGED = "RevocationConverged"

#: Some nodes have not confirmed a revocation within five minutes, or have rejected it.
#: Action: Bring these nodes back online, or remove them. If they reject the revocation, check the governance keys.
#: Event: Warning.
REVOCATION_STALLED = "RevocationStalled"

#: The leader cannot execute the beat (the periodic timer event), so world time does not advance.
#: Action: Correct the module that the message names. See docs/operations/sizing.md.
BEAT_POSTPONED = "BeatPostponed"

#: The WebAssembly engine of a node has failed its test, so the node cannot run modules.
#: Action: Remove the cause that the message names, and restart the node.
ENGINE_FAILED = "EngineFailed"

#: A validator has signed conflicting votes.
#: Action: Revoke its key, and find out who else has access to the key. See docs/operations/auditing.md.
#: Event: Warning.
EQUIVOCATION = "Equivocation"

#: Validators have different genesis hashes and reject each other, or the World runs another world than
#: `spec.restore.genesisHash` declares.
#: Action: Agree on one genesis. See docs/operations/multi-party-worlds.md or docs/operations/backup-and-restore.md.
GENESIS_MISMATCH = "GenesisMismatch"

#: This party also runs elsewhere with the same keys, so these nodes stay away from the other parties. Either they are a
#: copy of a living original, or a restored copy has replaced them.
#: Action: Stop one of the two. A copy that has seen its original alive must be restored again to replace it.
DUPLICATE_PARTY = "DuplicateParty"

#: Dead letters are being replayed on request, or all dead letters have been delivered or dropped.
#: Event: Normal.
DEAD_LETTERS_REPLAYED = "DeadLettersReplayed"

#: Every running node enforces a changed certificate, changed tokens or changed peer settings.
#: Event: Normal.
ACCESS_UPDATED = "AccessUpdated"

#: Another operator already manages this namespace.
#: Action: Uninstall one of the operators, or give them different `watchNamespaces`.
#: Event: Warning.
OTHER_OPERATOR = "OtherOperator"


@dataclass(frozen=True, kw_only=True)
class Condition:
    """A Kubernetes-style status condition, with a stable reason and a message that tells the user what to do."""

    type: str
    status: str
    reason: str
    message: str = ""


def true(kind: str, reason: str = AS_EXPECTED, message: str = "") -> Condition:
    """Create a condition of type ``kind`` with the status True."""
    return Condition(type=kind, status=TRUE, reason=reason, message=message)


def false(kind: str, reason: str = AS_EXPECTED, message: str = "") -> Condition:
    """Create a condition of type ``kind`` with the status False."""
    return Condition(type=kind, status=FALSE, reason=reason, message=message)


def unknown(kind: str, reason: str, message: str) -> Condition:
    """Create a condition of type ``kind`` with the status Unknown."""
    return Condition(type=kind, status=UNKNOWN, reason=reason, message=message)


def kstatus_conditions(*, reconciling: Condition | None = None, stalled: Condition | None = None) -> list[Condition]:
    """Return the conditions Reconciling and Stalled, with the reason and message of the conditions that cause them.

    Stalled takes precedence. Both must never be True together, because kstatus obeys whichever comes first in the list.
    """
    if stalled is not None:
        return [false(RECONCILING, stalled.reason), true(STALLED, stalled.reason, stalled.message)]
    if reconciling is not None:
        return [true(RECONCILING, reconciling.reason, reconciling.message), false(STALLED)]
    return [false(RECONCILING), false(STALLED)]


def serialize_conditions(found: Iterable[Condition], before: StoredConditions, *, now_ms: int) -> list[dict[str, Any]]:
    """Convert conditions to the dicts that are stored in a status, and truncate long messages.

    A condition keeps its ``lastTransitionTime`` from ``before`` unless its status has changed.
    """
    rows = []
    for condition in found:
        previous = before.get(condition.type, {})
        keeps_time = previous.get("status") == condition.status and previous.get("lastTransitionTime")
        rows.append(
            {
                "type": condition.type,
                "status": condition.status,
                "lastTransitionTime": previous["lastTransitionTime"] if keeps_time else timestamp(now_ms),
                "reason": condition.reason,
                "message": condition.message[:MAX_MESSAGE_LENGTH],
            }
        )
    return rows
