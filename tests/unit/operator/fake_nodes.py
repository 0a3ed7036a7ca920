"""In-memory fakes of a world's nodes, the kubelet and the Deployment controller.

Pods get addresses, and each node reads the genesis and the key directory that its pod mounts. Nodes validate membership
directories and revocations with the real checks. A membership directory becomes active only while a quorum of members
has valid keys.
"""

import base64
import copy
import dataclasses
import functools
import itertools
import json
from collections.abc import Callable, Iterator
from importlib import metadata
from typing import Any

from agentworld_client.access.credentials import Credentials
from agentworld_client.errors import GatewayError, GatewayUnreachable
from agentworld_client.nodes.status import (
    AlertsState,
    Epoch,
    EvidenceSummary,
    Head,
    NodeStatus,
    Reconciliation,
    UnrecordedBan,
)
from agentworld_core.access import ACCESS_FILE, AccessPolicy
from agentworld_core.alerts.commands import AlertsCommand, check_command
from agentworld_core.alerts.redelivery import RedeliveryRecord, latest_record, next_run_ms
from agentworld_core.codec import decode, encode
from agentworld_core.consensus.equivocation import Evidence, evidence_id
from agentworld_core.consensus.status import ProgressVerdict
from agentworld_core.errors import AgentWorldError, InvalidSignature
from agentworld_core.hashing import content_id
from agentworld_core.ids import peer_id_of
from agentworld_core.manifests.delivery_spec import RedeliverySpec
from agentworld_core.manifests.fields import read_spec
from agentworld_core.membership.directory import check_next_directory, directory_hash, quorum_weight
from agentworld_core.membership.directory_chain import collect_omitted
from agentworld_core.membership.revocation import check_revocation, select_recent, set_hash
from agentworld_core.messages import Directory, Equivocation, Genesis, Revocation, Revocations
from agentworld_core.ordering.lease import Leader, WriterTransfer, check_term, check_transfer
from agentworld_core.planning.topology import WORLD_LABEL
from agentworld_core.signing import Ed25519Signer
from agentworld_core.world.state import MAX_PROTOCOL_VERSION
from agentworld_operator.fence import check_fence
from tests.unit.operator.fake_kube import FakeKube, Object

RELEASE = metadata.version("agent-world")
IDLE = ProgressVerdict(state="Idle", message="idle: no actions wait")
read_key = functools.cache(Ed25519Signer.from_pem)


class LastResult[Argument, Result]:
    """Calls a function only if its argument differs from the last one. Hashing these arguments would cost too much."""

    def __init__(self, function: Callable[[Argument], Result]):
        self._function = function
        self._last: tuple[Argument, Result] | None = None

    def __call__(self, argument: Argument) -> Result:
        if self._last is None or (self._last[0] is not argument and self._last[0] != argument):
            self._last = argument, self._function(argument)
        return self._last[1]


_genesis_hash = LastResult[Genesis, str](lambda genesis: content_id(encode(genesis)))
_active_hash, _pending_hash = LastResult(directory_hash), LastResult(directory_hash)


@functools.lru_cache(maxsize=64)
def _status_encoder(_pod: str) -> Callable[[NodeStatus], str]:
    return LastResult(lambda status: json.dumps(status.to_json()))


@dataclasses.dataclass
class Node:
    """The state of one running node, including the keys that it has loaded from its mounted files."""

    pod: str
    uid: str
    node_id: str
    address: str
    peer_id: str = ""
    identity: bytes = b""
    """The private key of ``peer_id`` as PEM. Both are empty if the pod mounts no identity."""
    image: str = ""
    epoch: int = 1
    synced: bool = False
    revoked: dict[str, Revocation] = dataclasses.field(default_factory=dict)
    available: list[str] = dataclasses.field(default_factory=list)
    active: str = ""
    access: AccessPolicy | None = None
    """The policy that the node has loaded, if its pod mounts one."""
    internal_port: str = ""
    pod_annotations: dict[str, str] = dataclasses.field(default_factory=dict)
    """The annotations of the pod at the time at which the kubelet last refreshed the access file."""
    settings: dict[str, Any] = dataclasses.field(default_factory=dict)
    """The content of ``settings.json`` that the node has loaded."""


def refusal(code: str, message: str, *, retryable: bool = False, status: int = 409) -> GatewayError:
    """Return the error that the client raises when a node rejects a request."""
    return GatewayError({"code": code, "message": message, "retryable": retryable}, status=status)


COMMANDS = ("publish_directory", "publish_revocation", "transfer_writer", "command_alerts")
"""The requests that change a node's state. The fence blocks them after the operator has lost leadership."""


class Connection:
    """A fake client for one node, which forwards each request to ``FakeNodes`` with the node's address."""

    def __init__(self, nodes: FakeNodes, address: str, credentials: Credentials | None):
        self._nodes = nodes
        self._address = address
        self._credentials = credentials

    def __getattr__(self, request: str) -> Callable[..., Any]:
        answer = functools.partial(getattr(self._nodes, request), self._address)
        self._nodes.check_connection(self._address, self._credentials)

        async def command(*arguments: Any, **options: Any) -> Any:
            check_fence()
            return await answer(*arguments, **options)

        return command if request in COMMANDS else answer


class FakeNodes:
    """All nodes of one world. Call the instance with an address to get a client for that node.

    Tests set its attributes to inject faults, and call ``step`` to advance the nodes and the kubelet.
    """

    def __init__(self, kube: FakeKube, world: str = "aurora", *, network: str = "10.0.0"):
        self.kube = kube
        self.world = world
        self.network = network
        """The first three octets of the pod addresses."""
        self.chain: list[Directory] = []
        self.document: Genesis | None = None
        self.pending: Directory | None = None
        self.submitted: list[Directory] = []
        self.nodes: dict[str, Node] = {}
        self.templates: dict[str, Object] = {}
        """The template that each pod of a Deployment was created from, by pod name."""
        self.surging: set[str] = set()
        """The pods that replace an older pod and are not ready yet."""
        self.height = 0
        self.claimed_heights: dict[str, int] = {}
        """Heights that individual nodes report instead of ``height``, by node id."""
        self.term = 0
        self.uptime_ms = 0
        self.data_format = 0
        self.peak_memory_bytes = 0
        self.bucket_ms = 0
        """The time at which the bucket was last complete, or 0 if it never was."""
        self.bucket_height = 0
        self.bucket_needed_blocks = 0
        self.recovery_point_ms = 0
        self.bucket_problem = ""
        self.other_worlds: tuple[str, ...] | None = None
        """The other worlds that the nodes have found in the bucket. None until they have listed it."""
        self.unreachable: list[str] = []
        self.unsigned: list[str] = []
        """The pods that return unsigned statuses."""
        self.releases: dict[str, str] = {}
        """The version that the nodes report, by image. Other images have the current release."""
        self.image_missing = False
        self.bad_images: list[str] = []
        """Images that cannot be pulled."""
        self.slow_sync: list[str] = []
        self.readiness: dict[str, bool] = {}
        """The readiness that the kubelet reports for individual pods, regardless of the state of their nodes."""
        self.disconnected_pairs: list[set[str]] = []
        self.unschedulable: set[str] = set()
        """The names of the pods for which the scheduler finds no machine."""
        self.lost_machines: dict[str, str] = {}
        """The claims whose volume is on an unschedulable machine: claim uid -> timestamp since when."""
        self.sync_reason = self.sync_kind = ""
        self.roles: dict[str, tuple[str, ...]] = {}
        self.used_percent: dict[str, int] = {}
        self.seconds_left: int | None = None
        """The disk usage by node id. Other nodes report 10 percent."""
        self.state_bytes = self.state_limit_bytes = 0
        self.beat_problem = ""
        self.engine = self.engine_problem = ""
        self.restarts: list[str] = []
        self.proofs: list[Equivocation] = []
        self.progress: dict[str, ProgressVerdict] = {}
        self.comparisons: dict[str, Reconciliation] = {}
        self.bans: tuple[UnrecordedBan, ...] = ()
        self.alerts: dict[str, AlertsState] = {}
        self.commands: list[AlertsCommand] = []
        self.clock_ahead_ms = 0
        """How far the clocks of all nodes are ahead of the operator's clock."""
        self.now_ms: Callable[[], int] = lambda: 0
        self.transfer_recipients: list[str] = []
        self.unfit: dict[str, str] = {}
        self.silent_to_transfers: list[str] = []
        self.refuses_directories = 0
        """The HTTP status with which nodes reject every membership directory, or 0 to validate it normally."""
        self.stale_mounts: list[str] = []
        """The pods for which the kubelet finds only the old access Secret in its cache."""

    def __call__(self, address: str, *, credentials: Credentials | None = None, **_settings: float) -> Connection:
        return Connection(self, address, credentials)

    def check_connection(self, address: str, credentials: Credentials | None) -> None:
        """Fail unless a node is called on its internal port with its key, or on 8080 if it has no access file."""
        host, _, port = address.rpartition(":")
        for node in (node for node in self.nodes.values() if node.address == host):
            assert (port, credentials is None) == ((node.internal_port, False) if node.access else ("8080", True))
            if node.access and credentials and credentials.token != node.access.key.token:
                raise GatewayUnreachable(f"{address} does not have the internal key")

    # The node API that the operator calls

    async def status(self, address: str) -> dict[str, Any]:
        node = self._at(address)
        document: dict[str, Any] = json.loads(_status_encoder(node.pod)(self._status(node)))
        return document

    def _status(self, node: Node) -> NodeStatus:
        return NodeStatus(
            world_id=self._genesis().world_id,
            version=self.releases.get(node.image, RELEASE),
            node_id=node.node_id,
            peer_id=node.peer_id,
            genesis_hash=_genesis_hash(self._genesis()),
            rules=MAX_PROTOCOL_VERSION,
            data_format=self.data_format,
            uptime_ms=self.uptime_ms,
            peak_memory_bytes=self.peak_memory_bytes,
            head=Head(
                height=self.claimed_heights.get(node.node_id, self.height),
                block_hash=content_id(b"block%d" % self.height),
                state_root=content_id(b"state"),
                time_ms=1_000 * self.height,
                term=self.term,
                signers=3,
            ),
            directory=Epoch(epoch=node.epoch, hash=_active_hash(self.chain[node.epoch - 1])),
            pending=Epoch(epoch=self.pending.epoch, hash=_pending_hash(self.pending)) if self.pending else None,
            revoked_set_hash=set_hash(node.revoked),
            revoked=tuple(sorted(select_recent(node.revoked.values(), collect_omitted(self.chain[: node.epoch])))),
            active_key_id=self._signing_key(node),
            available_key_ids=tuple(node.available),
            voting=bool(self._signing_key(node)),
            leader=self._holder(),
            leader_term=self.term,
            sync_state="in_sync" if node.synced else "syncing",
            sync_reason="" if node.synced else self.sync_reason,
            sync_kind="" if node.synced else self.sync_kind,
            roles=self.roles.get(node.node_id, ("validator", "storage")),
            storage_checked=node.synced,
            state_bytes=self.state_bytes,
            state_limit_bytes=self.state_limit_bytes,
            beat_problem=self.beat_problem,
            engine=self.engine,
            engine_problem=self.engine_problem,
            storage_used_percent=self.used_percent.get(node.node_id, 10),
            storage_seconds_left=self.seconds_left,
            bucket_complete=self.bucket_ms > 0,
            bucket_problem=self.bucket_problem,
            bucket_keys=self.bucket_ms > 0 and bool(node.settings.get("sealed")),
            bucket_complete_ms=self.bucket_ms,
            bucket_height=self.bucket_height,
            bucket_needed_blocks=self.bucket_needed_blocks,
            bucket_needed_ms=60_000 * self.bucket_needed_blocks,
            recovery_point_ms=self.recovery_point_ms,
            bucket_other_worlds=self.other_worlds,
            evidence=tuple(EvidenceSummary(hash=evidence_id(proof)) for proof in self.proofs),
            connected_peers=tuple(self._connected(node)),
            progress=self.progress.get(node.node_id, IDLE),
            reconciliation=self.comparisons.get(node.node_id, Reconciliation()),
            alerts=self.alerts.get(node.node_id, AlertsState()),
            unrecorded_bans=self.bans,
            access_revision=node.access.revision if node.access else "",
            settings_revision=node.settings.get("revision", ""),
        )

    async def signed_status(self, address: str) -> tuple[dict[str, Any], str]:
        node = self._at(address)
        if node.pod in self.unsigned:
            raise InvalidSignature("the status is unsigned", field="signature")
        return await self.status(address), node.peer_id

    async def genesis(self, address: str) -> Genesis:
        self._at(address)
        return self._genesis()

    async def directory(self, address: str, epoch: int) -> Directory:
        self._at(address)
        return self.chain[epoch - 1]

    async def value(self, _address: str, _key: str) -> None:
        """Answer like a world whose state is empty."""

    async def evidence(self, address: str) -> Evidence:
        self._at(address)
        return Evidence(world_id=self.world, items=tuple(sorted(self.proofs, key=evidence_id)))

    async def revocations(self, address: str) -> Revocations:
        node = self._at(address)
        return Revocations(world_id=self.world, statements=tuple(node.revoked[key] for key in sorted(node.revoked)))

    async def publish_directory(self, address: str, directory: Directory) -> None:
        self._at(address)
        if directory in self.chain or directory == self.pending:
            return
        self.submitted.append(directory)
        if self.refuses_directories:
            raise refusal("state_mismatch", "is not what follows", status=self.refuses_directories)
        try:
            check_next_directory(self.chain[-1], directory, omitted=collect_omitted(self.chain))
        except AgentWorldError as error:
            raise refusal(error.code, error.message) from error
        if self.pending is not None:
            raise refusal("busy", "another change is in flight", retryable=True)
        self.pending = directory

    async def publish_revocation(self, address: str, statement: Revocation, *, force: bool) -> None:
        node = self._at(address)
        if statement.key_id in node.revoked:
            return
        try:
            check_revocation(statement, self.chain[-1], revoked_key_ids=list(node.revoked), forced=force)
        except AgentWorldError as error:
            raise refusal(error.code, error.message) from error
        node.revoked[statement.key_id] = statement

    async def transfer_writer(self, address: str, wish: WriterTransfer) -> None:
        node = self._at(address)
        self.transfer_recipients.append(node.node_id)
        if node.node_id in self.silent_to_transfers:
            raise GatewayUnreachable(f"{address} does not answer")
        lease = self.kube.read("Lease", f"{self.world}-sequencer")
        try:
            check_transfer(wish, self.chain[-1], now_ms=self.now_ms())
            check_term(wish, Leader(self._holder() or None, lease["spec"].get("leaseTransitions", 0) + 1))
        except AgentWorldError as error:
            raise refusal(error.code, error.message, retryable=error.retryable) from error
        if wish.target_id in self.unfit:
            says = f"cannot write now: {self.unfit[wish.target_id]}"
            raise refusal("not_available", says, retryable=True)
        spec = {"holderIdentity": wish.target_id, "leaseTransitions": wish.term}
        self.kube.merge("Lease", f"{self.world}-sequencer", {"spec": spec})
        self.term = wish.term + 1

    async def command_alerts(self, address: str, command: AlertsCommand) -> dict[str, Any]:
        node, now_ms = self._at(address), self.now_ms() + self.clock_ahead_ms
        self.commands.append(command)
        seen = self.alerts[node.node_id]
        known = {"node_id": node.node_id, "revoked_key_ids": list(node.revoked), "highest_term": seen.replay.term}
        try:
            check_command(command, self.chain[-1], now_ms=now_ms, **known)
        except AgentWorldError as error:
            raise refusal(error.code, error.message) from error
        told = RedeliveryRecord(last_ms=command.last_ms, prefer_capacity_evicted=command.prefer_capacity_evicted)
        record = latest_record(RedeliveryRecord(last_ms=seen.replay.last_ms), told, now_ms=now_ms)
        replay = read_spec(RedeliverySpec, self.kube.read("World", self.world)["spec"].get("replay", {}))
        due_ms = next_run_ms(record, replay, dead=seen.dead)
        if not command.term or (due_ms is not None and due_ms <= now_ms):
            count = min(seen.dead, replay.max_per_run)
            term, replayed = max(seen.replay.term, command.term), seen.replay.replayed + count
            self.alerts[node.node_id] = dataclasses.replace(
                seen,
                dead=seen.dead - count,
                pending=seen.pending + count,
                replay=dataclasses.replace(seen.replay, last_ms=now_ms, replayed=replayed, term=term),
            )
        return {}

    # Simulation of the kubelet and the nodes

    def step(self) -> None:
        """Advance the kubelet, the nodes and the chain by one step."""
        self._kubelet()
        self._mounts()
        for node in self.nodes.values():
            node.epoch = len(self.chain)
            node.synced = node.pod not in self.slow_sync
        if self.chain and self._can_commit():
            self._elect()
            if self.pending is not None:
                self.height += 3
                self.chain.append(self.pending)
                self.pending = None

    def snapshot(self) -> tuple[Any, ...]:
        """Return the state that a step or a request of the operator can change, for comparison with a later one."""
        nodes = [vars(node) | {"revoked": [*node.revoked]} for node in self.nodes.values()]
        return nodes, self.pending, self.term, len(self.submitted), len(self.commands), len(self.transfer_recipients)

    def commit(self, blocks: int = 1) -> None:
        """Commit blocks if there is a quorum."""
        if self._can_commit():
            self.height += blocks

    def _kubelet(self) -> None:
        self._deployment("gateway")
        self._deployment("observer")
        pods = {
            name: obj
            for (kind, _, name), obj in self.kube.objects.items()
            if kind == "Pod" and obj["metadata"]["labels"].get(WORLD_LABEL) == self.world
        }
        uids = {name: pod["metadata"]["uid"] for name, pod in pods.items()}
        for name in [name for name, node in self.nodes.items() if node.uid != uids.get(name)]:
            del self.nodes[name]
        for name, pod in pods.items():
            if self.image_missing or (name not in self.nodes and self._image(pod) in self.bad_images):
                waiting = {"reason": "ImagePullBackOff", "message": "no such image"}
                state = [{"name": "node", "image": "node:1", "state": {"waiting": waiting}}]
                self.kube.merge("Pod", name, {"status": {"phase": "Pending", "containerStatuses": state}})
                continue
            claims = [volume.get("persistentVolumeClaim", {}).get("claimName") for volume in pod["spec"]["volumes"]]
            claim_objects = [
                self.kube.objects.get(("PersistentVolumeClaim", "default", claim)) for claim in claims if claim
            ]
            since = next((self.lost_machines.get(claim["metadata"]["uid"]) for claim in claim_objects if claim), None)
            if name in self.unschedulable:
                since = pod["metadata"]["creationTimestamp"]
            if since is not None and name not in self.nodes:
                message = "0/2 nodes are available: 1 node(s) didn't match PersistentVolume's node affinity."
                condition = {"type": "PodScheduled", "status": "False", "reason": "Unschedulable", "message": message}
                self.kube.merge(
                    "Pod",
                    name,
                    {"status": {"phase": "Pending", "conditions": [{**condition, "lastTransitionTime": since}]}},
                )
                continue
            if pod["metadata"]["labels"]["app.kubernetes.io/component"] == "canary":
                self.kube.merge("Pod", name, {"status": {"phase": "Succeeded", "conditions": None}})
                continue
            if name not in self.nodes:
                if not self._can_start(pod):
                    continue
                self.restarts.append(name)
                annotations = pod["metadata"].get("annotations") or {}
                node_id = annotations.get("agentworld.dev/node-id", name)
                identity = self._identity(pod)
                self.nodes[name] = Node(
                    pod=name,
                    uid=uids[name],
                    node_id=node_id,
                    address=f"{self.network}.{len(self.restarts)}",
                    peer_id=peer_id_of(read_key(identity).public_key) if identity else "",
                    identity=identity,
                    image=self._image(pod),
                    internal_port=self._internal_port(pod),
                )
            if self._refreshes_files(self.nodes[name]):
                self._load_access(self.nodes[name], pod)
            ready = "True" if self.readiness.get(name, self.nodes[name].synced) else "False"
            status = {
                "phase": "Running",
                "podIP": self.nodes[name].address,
                "hostIP": "192.0.2.1",
                "conditions": [{"type": "Ready", "status": ready}],
                "containerStatuses": [{"name": "node", "started": self.nodes[name].synced}],
            }
            if pod.get("status") != status:
                self.kube.merge("Pod", name, {"status": status})

    def _can_start(self, _pod: Object) -> bool:
        """Return whether the container of a scheduled pod starts in this step."""
        return True

    def _load_access(self, node: Node, pod: Object) -> None:
        """Refresh a node's access file like the kubelet, which does so promptly only after its pod has changed."""
        mounted = [volume["secret"]["secretName"] for volume in pod["spec"]["volumes"] if volume["name"] == "access"]
        annotations = dict(pod["metadata"].get("annotations") or {})
        has_changed, node.pod_annotations = annotations != node.pod_annotations, annotations
        if mounted and has_changed and node.pod not in self.stale_mounts:
            content = base64.b64decode(self.kube.read("Secret", mounted[0])["data"][ACCESS_FILE])
            node.access = AccessPolicy.from_dict(json.loads(content))

    def _image(self, pod: Object) -> str:
        return str(pod["spec"]["containers"][0]["image"])

    def _internal_port(self, pod: Object) -> str:
        return dict(itertools.pairwise(pod["spec"]["containers"][0]["args"])).get("--internal-port", "")

    def _identity(self, pod: Object) -> bytes:
        """Return the private key of the identity that a pod mounts, or no bytes if it mounts none."""
        mounted = [volume["secret"] for volume in pod["spec"]["volumes"] if volume["name"] == "identity"]
        if not mounted:
            return b""
        stored = self.kube.read("Secret", mounted[0]["secretName"])["data"][mounted[0]["items"][0]["key"]]
        return base64.b64decode(stored)

    def _deployment(self, kind: str) -> None:
        """Act as the Deployment controller: keep the desired number of pods, and replace one outdated pod per step."""
        name = f"{self.world}-{kind}"
        deployment = self.kube.objects.get(("Deployment", "default", name))
        wanted = deployment["spec"]["replicas"] if deployment else 0
        template = deployment["spec"]["template"] if deployment else {}
        pods = [
            f"{name}-{number}" for number in range(4) if ("Pod", "default", f"{name}-{number}") in self.kube.objects
        ]
        old = [pod for pod in pods if self.templates.get(pod) != template]
        running = [pod for pod, node in self.nodes.items() if node.synced]
        self.surging -= {*running}
        if self.surging.intersection(pods).difference(old):
            old = []  # Wait until the previous replacement is ready.
        self.surging |= {*old[:1]}
        for pod in [*old[:1], *pods[wanted:]]:
            if ("Pod", "default", pod) in self.kube.objects:
                self.kube.remove("Pod", pod)
                self.nodes.pop(pod, None)
        for number in range(wanted):
            pod = f"{name}-{number}"
            if ("Pod", "default", pod) not in self.kube.objects and deployment:
                self.templates[pod] = copy.deepcopy(template)
                self.kube.put(
                    {
                        "apiVersion": "v1",
                        "kind": "Pod",
                        "spec": template["spec"],
                        "metadata": {
                            "name": pod,
                            "namespace": "default",
                            "ownerReferences": [{"uid": deployment["metadata"]["uid"], "controller": True}],
                            **template["metadata"],
                        },
                    }
                )
        if deployment:
            pods = [f"{name}-{number}" for number in range(wanted)]
            seen = {
                # The old pod is counted until its replacement is ready.
                "replicas": wanted + len(self.surging.intersection(pods)),
                "readyReplicas": len([pod for pod in pods if pod in running]),
                "updatedReplicas": len([pod for pod in pods if self.templates.get(pod) == template]),
            }
            if deployment.get("status") != seen:
                self.kube.merge("Deployment", name, {"status": seen})

    def _mounts(self) -> None:
        """Let the nodes load the genesis and their keys from the objects that their pods mount."""
        if not self.chain and self.nodes:
            config = self.kube.read("ConfigMap", f"{self.world}-genesis")
            self.document = decode(Genesis, base64.b64decode(config["binaryData"]["genesis.cbor"]))
            self.chain = [self.document.directory]
        config = self.kube.objects.get(("ConfigMap", "default", f"{self.world}-config"))
        settings = json.loads(config["data"]["settings.json"]) if config else None
        for node in filter(self._refreshes_files, self.nodes.values()):
            node.settings = node.settings if settings is None else settings
            folder = self.kube.objects.get(("Secret", "default", f"{node.pod}-keys"))
            if folder is None:
                continue
            data = {name: base64.b64decode(value) for name, value in folder["data"].items()}
            node.active = data.pop("active").decode().strip()
            ordered = sorted(data, key=lambda name: int(name[1:-4]))
            found = [read_key(data[name]).key_id for name in ordered]
            kept = [key_id for key_id in node.available if key_id in self._usable(node) and key_id not in found]
            node.available = [*found, *kept]  # Like ``NodeKeyring.reload``, keep valid keys whose files are gone.

    def _refreshes_files(self, _node: Node) -> bool:
        """Return whether the kubelet refreshes the mounted files of a node in this step."""
        return True

    def _elect(self) -> None:
        """Give the leader Lease to the first member that can sign, unless its holder still can."""
        lease = self.kube.objects.get(("Lease", "default", f"{self.world}-sequencer"))
        if lease is None:
            return
        candidates = sorted(node.node_id for node in self.nodes.values() if self._signing_key(node))
        spec = lease["spec"]
        if spec.get("holderIdentity") in candidates or not candidates:
            return
        transitions = spec.get("leaseTransitions")
        self.term = 1 if transitions is None else transitions + 2
        self.kube.merge(
            "Lease",
            f"{self.world}-sequencer",
            {"spec": {"holderIdentity": candidates[0], "leaseTransitions": self.term - 1}},
        )

    def _holder(self) -> str:
        lease = self.kube.objects.get(("Lease", "default", f"{self.world}-sequencer"))
        return str(lease["spec"].get("holderIdentity", "")) if lease else ""

    def _usable(self, node: Node) -> list[str]:
        current = self.chain[-1] if self.chain else None
        member = next((m for m in current.members if m.member_id == node.node_id), None) if current else None
        trusted = [key.key_id for key in member.keys] if member else []
        return [key for key in node.available if key in trusted and not self._is_revoked(key)]

    def _connected(self, node: Node) -> Iterator[str]:
        """Yield the peer ids of all other nodes, except those paired with this one in ``disconnected_pairs``."""
        for other in self.nodes.values():
            if other is not node and {node.node_id, other.node_id} not in self.disconnected_pairs:
                yield other.peer_id

    def _signing_key(self, node: Node) -> str:
        usable = self._usable(node)
        if node.active in usable:
            return node.active
        return usable[-1] if usable else ""

    def _is_revoked(self, key_id: str) -> bool:
        return any(key_id in node.revoked for node in self.nodes.values())

    def _can_commit(self) -> bool:
        current = self.chain[-1]
        able = [node.node_id for node in self.nodes.values() if node.synced and self._signing_key(node)]
        weight = sum(member.weight for member in current.members if member.member_id in able)
        return weight >= quorum_weight(current)

    def _genesis(self) -> Genesis:
        assert self.document is not None
        return self.document

    def _at(self, address: str) -> Node:
        for node in self.nodes.values():
            if node.address == address.rpartition(":")[0] and node.pod not in self.unreachable:
                if self.document is None:
                    break
                return node
        raise GatewayUnreachable(f"{address} does not answer")


def secret(name: str, **entries: bytes) -> Object:
    """Return a Secret with the given entries. Underscores in their names become dots."""
    data = {key.replace("_", "."): base64.b64encode(value).decode() for key, value in entries.items()}
    return {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name, "namespace": "default"}, "data": data}
