"""The operator's real reconciles on the fake API server, with slow nodes."""

from __future__ import annotations

import base64
import copy
import dataclasses
import datetime
import zlib
from collections.abc import Collection, Mapping, Sequence
from typing import Any

import pytest

from agentworld_control.agent_keys.assign import KeyAssigner
from agentworld_control.modules.build import encode_build_output
from agentworld_core.access import AccessPolicy
from agentworld_core.codec import encode
from agentworld_core.hashing import content_id
from agentworld_core.manifests.fields import InvalidManifest
from agentworld_core.manifests.resources import parse_manifest
from agentworld_core.membership.drafts import Draft, read_draft
from agentworld_core.messages import Directory
from agentworld_core.planning.immutable_fields import check_change
from agentworld_core.signing import Ed25519Signer
from agentworld_operator.agent_keys.reconcile import reconcile_agent_keys
from agentworld_operator.errors import KubernetesError
from agentworld_operator.modules import reconcile as modules
from agentworld_operator.plan.defaults import WorldDefaults
from agentworld_operator.plan.files import read_rekey
from agentworld_operator.reconcile import bucket, former_worlds, governed
from agentworld_operator.reconcile.backend import keys_in
from agentworld_operator.reconcile.context import Context
from agentworld_operator.reconcile.ledger_access import connect_to_ledger
from agentworld_operator.reconcile.limits import reconcile_limits
from agentworld_operator.reconcile.outcome import Outcome
from agentworld_operator.reconcile.poll import fingerprint, poll_statuses
from agentworld_operator.reconcile.report import report_failure
from agentworld_operator.resources.module_records import MODULE_LABEL
from agentworld_operator.resources.objects import data_of, files_of
from agentworld_operator.runner import Work
from agentworld_util.clock import timestamp
from tests.authority import Authority
from tests.simulation.control.edits import BACKUP_KEYS, BAD_TAG
from tests.simulation.control.lagging import LaggingCache
from tests.simulation.control.ledger import Ledger, submit_to_ledgers
from tests.simulation.control.mistakes import corrected
from tests.simulation.control.plane import SimulatedPlane
from tests.simulation.control.refusals import Refusal
from tests.simulation.control.tools import CLIENT_SIDE, PATCH, SERVER_SIDE, applied
from tests.simulation.control.user import NAME, WORLD, Key, Spec, merged
from tests.simulation.kernel import Violation
from tests.unit.core.manifests.samples import manifest
from tests.unit.operator import buckets
from tests.unit.operator.fake_kube import MANAGED_KINDS, FakeKube, Killed, Object
from tests.unit.operator.harness import Harness
from tests.unit.operator.managed_fields import Path, after_update, fields_of
from tests.unit.operator.slow_nodes import Delays, SlowNodes, prefix_of

_DRAFTS = f"{NAME}-unsigned"
_RESTORED_HEIGHT = 3
_STEPS_WITH_COMPLETE_CACHE = 2


class SimulatedCluster(SimulatedPlane):
    """A cluster with one operator. Like the controller, it reconciles only after a change or at a requested time."""

    nodes_class: type[SlowNodes] = SlowNodes

    def __init__(self, patch: pytest.MonkeyPatch, delays: Delays):
        self.harness = Harness()
        self.harness.run = self._run
        self.tool = CLIENT_SIDE
        self.applied_fields: dict[tuple[int, str], dict[Path, Any]] = {}
        """The values that a manifest has set, by cluster and by the uid of the resource."""
        self.refusals: list[Refusal] = []
        self.cache: LaggingCache | None = None
        self.stale_reconciles = 0
        self.lost_pods: set[str] = set()
        """The pods that were deleted since the oracles last ran."""
        self.sound_worlds: set[tuple[int, str]] = set()
        """The cluster and the uid of each World that has been reconciled while no manifest needed a missing object."""
        self.running_when_polled: set[str] = set()
        self.ledger = Ledger(lambda: self.chain, lambda: self.now_ms)
        self.own_objects: dict[tuple[str, str], Mapping[str, str]] = {}
        self._holders: tuple[Ed25519Signer, ...] = ()
        self.clusters = 0
        """The number of clusters so far. Each restore starts a new one."""
        self._key_ids: dict[tuple[int, str], list[str]] = {}
        self._buckets = buckets.Buckets(patch)
        self._start_cluster(delays)
        submit_to_ledgers(patch)
        for module in (governed, modules):
            patch.setattr(module, "connect_to_ledger", self._connect)
        # The operator's NetworkPolicy may block the bucket, so a World must work without these reads.
        patch.setattr(former_worlds, "describe_other_worlds", _returning(""))
        patch.setattr(bucket, "_try_own_bucket", _returning(None))

    def _start_cluster(self, delays: Delays) -> None:
        self.clusters += 1
        self.kube = self.harness.kube = FakeKube()
        self.kube.time = timestamp(self.now_ms)
        self.kube.read_log, self.kube.admit = self._read_build_log, self._admit
        self.nodes = self.harness.nodes = self.nodes_class(self.kube, delays)
        self.nodes.bad_images = [f"node:{BAD_TAG}"]
        self.restart()
        for (kind, name), entries in self.own_objects.items():
            self.store(kind, name, entries)

    def prepare(self) -> None:
        today = (self.now_ms / 1000 - datetime.datetime.now(datetime.UTC).timestamp()) / 86_400
        certificate = Authority().issue(from_day=today - 1, to_day=today + 3650)
        self.store("Secret", "tls", {"tls.crt": certificate.chain, "tls.key": certificate.private_key})
        self.store("ConfigMap", "company-ca", {"ca.crt": certificate.chain})
        self.store("Secret", "s3", buckets.SECRETS["s3"])
        self.store("Secret", "backup-key", {"key.txt": "\n".join(map(str, BACKUP_KEYS))})

    @property
    def now_ms(self) -> int:
        return self.harness.now_ms

    @now_ms.setter
    def now_ms(self, value: int) -> None:
        self.harness.now_ms = value

    # The user's access

    def resources(self, kind: str) -> dict[str, Object]:
        return {name: obj for (other, _, name), obj in self.kube.objects.items() if other == kind}

    def apply(self, manifests: Mapping[Key, Spec]) -> list[Key]:
        return [key for key, spec in manifests.items() if self._apply(key, spec)]

    def _apply(self, key: Key, spec: Spec) -> bool:
        live = copy.deepcopy(self.resources(key[0]).get(key[1])) or manifest(*key, {})
        is_managed = key[0] in MANAGED_KINDS
        if not self._write(key, applied(live, spec, self.tool) if is_managed else {**live, "spec": spec}):
            return False
        self.applied_fields[self.clusters, self.kube.read(*key)["metadata"]["uid"]] = fields_of(spec)
        return True

    def patch(self, key: Key, fields: Spec) -> bool:
        live = self.kube.read(*key)
        new = {**live, "spec": merged(live["spec"], fields)}
        if not self._write(key, after_update(live, new, PATCH) if key[0] in MANAGED_KINDS else new):
            return False
        if self.tool == SERVER_SIDE:  # a patch takes a field for good, even if a later one restores its value
            identity, after = (self.clusters, live["metadata"]["uid"]), fields_of(new["spec"])
            values = self.applied_fields.get(identity, {})
            self.applied_fields[identity] = {path: value for path, value in values.items() if after.get(path) == value}
        return True

    def _write(self, key: Key, resource: Object) -> bool:
        """Store a resource unless the API server would refuse it. The supervisor's checks equal the CRDs' rules."""
        live = self.resources(key[0]).get(key[1])
        try:
            new = parse_manifest(manifest(*key, corrected(key, resource["spec"])))
        except InvalidManifest:
            return False
        if live is None:
            self.kube.put(resource)
            return True
        removable = [*(live.get("status") or {}).get("unknownKeyIds", [])]
        if check_change(parse_manifest({**live, "spec": corrected(key, live["spec"])}), new, unknown_key_ids=removable):
            return False
        self.kube._store((key[0], "default", key[1]), copy.deepcopy(resource))
        return True

    def delete(self, key: Key) -> bool:
        self.kube.remove(*key)
        return True

    def annotate(self, key: Key, name: str, value: str) -> None:
        self.kube.merge(*key, {"metadata": {"annotations": {name: value}}})

    def store(self, kind: str, name: str, entries: Mapping[str, str]) -> None:
        self.own_objects[kind, name] = entries
        if name not in self.resources(kind):
            self.kube.put(self.build_object(kind, name, entries))

    @staticmethod
    def build_object(kind: str, name: str, entries: Mapping[str, str]) -> Object:
        content = {"stringData" if kind == "Secret" else "data": dict(entries)}
        return {"apiVersion": "v1", "kind": kind, "metadata": {"name": name, "namespace": "default"}, **content}

    def drafts(self) -> list[Draft]:
        files = data_of(self.resources("ConfigMap").get(_DRAFTS, {}), "binaryData")
        return [read_draft(data, file=name) for name, data in sorted(files.items())]

    def replace_draft(self, name: str, draft: Draft | None) -> None:
        self.kube.merge(
            "ConfigMap", _DRAFTS, {"binaryData": {name: draft and base64.b64encode(draft.encode()).decode()}}
        )

    def approve_proposals(self, signers: Collection[Ed25519Signer]) -> None:
        """Let the holders of offline keys take part in the next round of proposals."""
        self._holders, self._due_ms = tuple(signers), self.now_ms

    def pending_deactivations(self) -> list[str]:
        events = [item for item in self.resources("Event").values() if item["reason"] == "DeactivationPending"]
        latest = {event["message"].split()[4]: event["message"] for event in events}
        declared = self.resources("WorldModule")
        return [text for name, text in latest.items() if name not in declared and self.ledger.active_code(name)]

    def is_retained(self) -> bool:
        """Return whether the operator has seen the World's deletion policy, and has adopted its objects."""
        world = self.kube.read(*WORLD)
        return self.has_seen(world) and "genesisHash" in world["status"]

    # Machines

    def restart(self) -> None:
        self.harness.restart()
        self._assigner, self.cache = KeyAssigner(), None
        self._seen_version, self._due_ms = -1, 0

    def upgrade(self, defaults: WorldDefaults) -> None:
        self.harness.defaults = defaults
        self.harness.image = "node:9" if self.harness.image == "node:1" else "node:1"
        self.restart()

    def kill_at_write(self, number: int, *, before: bool) -> None:
        self.kube.kill_at, self.kube.kill_before = len(self.kube.writes) + number, before

    def _admit(self, verb: str, kind: str, _name: str) -> str:
        return "".join(item.explain(verb, kind, count=len(self.resources(kind))) for item in self.refusals)

    def delete_pod(self, name: str) -> None:
        if name in self.resources("Pod"):
            self.kube.remove("Pod", name)
            self.lost_pods.add(name)

    def set_away(self, names: Collection[str]) -> None:
        self.away = self.nodes.unschedulable = set(names)
        for name in names:
            self.delete_pod(name)

    def heal(self) -> None:
        super().heal()
        self.kube.kill_at = None

    def can_restore(self) -> bool:
        """Return whether the status promises a complete backup, and no change is under way."""
        storage = self.kube.read(*WORLD).get("status", {}).get("storage", {})
        is_running = self.is_done() and self.condition(WORLD, "Reconciling")["reason"] == "AsExpected"
        return is_running and bool(storage.get("bucketComplete")) and not storage.get("bucketProblem")

    def lose_cluster(self) -> None:
        """Write the backup to the bucket in its real format, and continue with an empty cluster."""
        old, spec = self.nodes, self.kube.read(*WORLD)["spec"]
        genesis, name = encode(old.document), spec["storage"]["objectStore"].get("prefix", "")
        self._buckets.stores.pop(name, None)
        store, genesis_hash, rows = self._buckets.at(name), content_id(genesis), []
        store.put(f"{genesis_hash[:2]}/{genesis_hash}", genesis)
        held = self.block_signers()
        for height in range(1, _RESTORED_HEIGHT + 1):
            documents = [encode(item) for item in buckets.build_block(old.chain[-1], held, height=height)]
            for data in documents:
                store.put(f"{content_id(data)[:2]}/{content_id(data)}", data)
            rows.append(f"{content_id(documents[0])} {content_id(documents[1])}\n")
        store.put(f"{genesis_hash}/blocks/000000000001", "".join(rows).encode())
        for directory in old.chain[1:]:
            store.put(f"{genesis_hash}/directories/{directory.epoch:06d}", encode(directory))
        for statement in (item for volume in old.volumes.values() for item in volume.revoked.values()):
            store.put(f"{genesis_hash}/revocations/{statement.key_id}", encode(statement))
        for file, data in old.backups[prefix_of(spec)].sealed.items():
            store.put(f"{genesis_hash}/keys/{file}.age", base64.b64decode(data))
        self.away = ()
        # A smaller quota lets the restore create only a part of the objects.
        self.refusals = [dataclasses.replace(item, limit=item.limit * 2 // 3) for item in self.refusals]
        self._start_cluster(old.delays)
        self.nodes.document, self.nodes.chain, self.nodes.height = old.document, old.chain, _RESTORED_HEIGHT
        self.nodes.backups = {prefix: dataclasses.replace(item, height=0) for prefix, item in old.backups.items()}

    def block_signers(self) -> dict[str, Ed25519Signer]:
        return {key_id: item for obj in self.resources("Secret").values() for key_id, item in keys_in(obj).items()}

    async def wait_for_genesis(self) -> None:
        for number in range(15):
            self.refusals = self.refusals if number < 5 else []
            if f"{NAME}-genesis" not in self.resources("ConfigMap"):
                await self.step()

    # One step

    async def step(self) -> bool:
        self.steps += 1
        self.kube.time, version = timestamp(self.now_ms), self.kube.version
        if await self._is_reconcile_due():
            await self._reconcile()
        self._activate_rekey()
        self.nodes.step()
        self._run_other_controllers()
        self.now_ms += 5_000
        if self.cache is not None:
            self.cache.steps -= 1
            self.cache = self.cache if self.cache.steps > -_STEPS_WITH_COMPLETE_CACHE else None
            return True
        return self.kube.version != version or self.nodes.is_busy or self.harness.outcome.requeue_seconds == 1

    async def _run(self, work: Work[Any], context: Context) -> Any:
        return await (work(context) if self.cache is None else self.cache.run(work, context))

    async def _is_reconcile_due(self) -> bool:
        outcome = self.harness.outcome
        if self.cache is not None:
            return True
        if self.kube.version != self._seen_version or self.now_ms >= self._due_ms or outcome.is_waiting:
            return True
        return fingerprint(await poll_statuses(self.harness.context, outcome.pods)) != outcome.fingerprint

    async def _reconcile(self) -> None:
        self._seen_version, context = self.kube.version, self.harness.context
        self.could_commit_when_polled = self.can_commit()
        self.running_when_polled = self.nodes.nodes.keys() & self.resources("Pod").keys()
        try:
            is_complete = await self.harness.reconcile()
        except KubernetesError as error:
            await self._report_refusal(error)
            return
        is_stale = self.cache is not None and self.cache.is_stale
        self.stale_reconciles += is_stale
        if self.harness.context is not context:
            self.restart()
            return
        delay = self.harness.outcome.requeue_seconds
        self._due_ms = self.now_ms + int(1000 * (delay or 10**9))
        if is_complete:
            try:
                await self._reconcile_ledger()
            except Killed:
                self.restart()
            except KubernetesError as error:
                self._retry_refused(error)
            else:
                if not is_stale:  # a status that was computed from an old cache is corrected after the late events
                    self.on_reconcile()

    def _retry_refused(self, error: KubernetesError) -> None:
        if not (self.refusals and error.is_rejection):
            raise error
        self._due_ms = self.now_ms

    async def _report_refusal(self, error: KubernetesError) -> None:
        """Handle a reconcile that a refusal has ended, as the controller does once that has lasted for a minute."""
        self._retry_refused(error)
        is_running = "genesisHash" in self.resources("World").get(NAME, {}).get("status", {})
        if is_running and all(item.kind not in ("Pod", "PersistentVolumeClaim") for item in self.refusals):
            raise Violation("REPAIRS", f"a refusal ends the reconcile, so that no lost pod would return: {error}")
        self.harness.outcome = Outcome()
        try:
            await report_failure(self.harness.context, "default", NAME, str(error))
        except Killed:
            self.restart()

    async def _reconcile_ledger(self) -> None:
        context, outcome = self.harness.context, self.harness.outcome
        access = outcome.ledger
        if access is not None and self.can_commit():
            access, self._holders = dataclasses.replace(access, signers=(*access.signers, *self._holders)), ()
        options = {"world_name": NAME, "access": access}
        if delay := await modules.reconcile_modules(context, "default", **options):
            self._due_ms = min(self._due_ms, self.now_ms + int(1000 * delay))
        if self.resources("AgentKey") or self.ledger.height:
            await reconcile_agent_keys(context, "default", assigner=self._assigner, **options)
        limits = dict(context.limits)
        if outcome.has_limits:
            await reconcile_limits(context, "default", **options)
        self.nodes.height = max(self.nodes.height, self.ledger.height)
        if limits != context.limits:
            self._due_ms = self.now_ms

    async def _connect(self, context: Any, access: Any) -> Ledger | None:
        return self.ledger if await connect_to_ledger(context, access) and self.can_commit() else None

    async def _read_build_log(self, _namespace: str, pod: str, **_options: Any) -> bytes:
        snapshot = self.kube.read("ConfigMap", pod)
        built = self.ledger.build(snapshot["metadata"]["labels"][MODULE_LABEL], files_of(snapshot)["rules.py"])
        return encode_build_output(built).encode()

    def _activate_rekey(self) -> None:
        """Let the nodes of a restored world start with the directory that installs their new keys."""
        rekey = read_rekey(self.resources("ConfigMap").get(f"{NAME}-rekey"))
        if rekey and self.nodes.nodes and not rekey[1].lacks() and rekey[1].document.epoch > len(self.chain):
            self.nodes.chain.append(rekey[1].document)
            self.nodes.height += 1

    def _run_other_controllers(self) -> None:
        """Finish the build pods, and give addresses to the load balancers."""
        for name, pod in self.resources("Pod").items():
            if MODULE_LABEL in pod["metadata"]["labels"]:
                self.kube.merge("Pod", name, {"status": {"phase": "Succeeded"}})
        assign_addresses(self.kube)

    # The view of the oracles

    @property
    def chain(self) -> Sequence[Directory]:
        return self.nodes.chain

    def successors(self) -> list[Directory]:
        return [item for item in (self.nodes.waiting, self.nodes.pending) if item is not None]

    def private_key_ids(self) -> set[str]:
        secrets = [obj for obj in self.resources("Secret").values() if obj["metadata"].get("labels")]
        return {key_id for obj in secrets for key_id in self._key_ids_in(obj)}

    def _key_ids_in(self, secret: Object) -> list[str]:
        version = self.clusters, secret["metadata"]["resourceVersion"]
        if version not in self._key_ids:
            self._key_ids[version] = list(keys_in(secret))
        return self._key_ids[version]

    def revoked_by_node(self) -> dict[str, Collection[str]]:
        return {name: node.revoked for name, node in self.nodes.nodes.items()}

    def is_done(self) -> bool:
        return all(self.condition(WORLD, kind).get("status") == "False" for kind in ("Reconciling", "Stalled"))

    def has_seen(self, resource: Spec | None) -> bool:
        observed = ((resource or {}).get("status") or {}).get("observedGeneration")
        return resource is not None and observed == resource["metadata"]["generation"]

    def policy_by_node(self) -> dict[str, AccessPolicy | None]:
        return {name: node.access for name, node in self.nodes.nodes.items()}

    def can_commit(self) -> bool:
        return self.nodes._can_commit()


def assign_addresses(kube: FakeKube) -> None:
    """Give each load balancer an address of its own."""
    for name in kube.names("Service"):
        if kube.objects["Service", "default", name]["spec"].get("type") == "LoadBalancer":
            ingress = [{"ip": f"192.0.2.{zlib.crc32(name.encode()) % 254 + 1}"}]
            kube.merge("Service", name, {"status": {"loadBalancer": {"ingress": ingress}}})


def _returning(result: Any) -> Any:
    async def function(*_arguments: Any, **_options: Any) -> Any:
        return result

    return function
