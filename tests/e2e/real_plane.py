"""The access of the control plane simulator's user to a real cluster, and the oracles that hold from outside.

The simulator knows when nothing is left to happen. A real cluster does not tell, so a World counts as being at rest
when its resources, conditions and pods have not changed for some seconds.
"""

from __future__ import annotations

import asyncio
import base64
import json
import re
import shlex
import subprocess
import sys
import time
from collections.abc import Callable, Collection, Mapping
from pathlib import Path
from typing import Any

from agentworld_client.access.credentials import Credentials, find_credentials, register_credentials
from agentworld_client.gateway import GatewayClient
from agentworld_client.nodes.status import NodeStatus
from agentworld_core.access import AccessPolicy
from agentworld_core.manifests.resources import API_VERSION, parse_manifest
from agentworld_core.membership.drafts import Draft, read_draft
from agentworld_core.messages import Directory
from agentworld_core.signing import Ed25519Signer
from agentworld_operator.plan.access import read_policy
from agentworld_operator.plan.edits import edited_fields
from agentworld_operator.reconcile.backend import keys_in
from agentworld_operator.resources.objects import data_of
from tests.authority import Authority
from tests.e2e.api_reader import CommandFailed
from tests.e2e.kube import TIMEOUT_SECONDS, Body, Namespace, RunningWorld
from tests.simulation.control.fields import paths_of
from tests.simulation.control.oracles import Oracles, is_generated, require
from tests.simulation.control.remedies import KINDS, complaints
from tests.simulation.control.user import NAME, WORLD, ControlPlane, Key, Spec, User

STEP_SECONDS = 1.0
DONE_SECONDS = 3
"""The time without a change after which a World that has no complaint is at rest."""
STUCK_SECONDS = 15
"""The same for a World that complains. It is longer than the start of a pod."""
SETTLE_SECONDS = 120

UNSUPPORTED = {
    "gateway.httpRoute": "the cluster does not have the CRDs of the Gateway API",
    "gateway.access.players": "no identity provider runs, so the gateways cannot load its keys",
    "service.loadBalancerSourceRanges": "no controller gives an address to a Service of type LoadBalancer",
    "storage.size": "the storage class of the local provisioner does not allow volume expansion",
}
"""The reason for each field that the test cluster cannot serve, by the end of its path."""

_DRAFTS = f"{NAME}-unsigned"
_HOLDERS_COMMAND = re.compile(r"set to the world's gateway: (.*?--key KEY\.pem(?: && .*?--key KEY\.pem)*)")
_REFUSAL = re.compile(r"is invalid|\(Invalid\)|\(NotFound\)")


class RealCluster(ControlPlane):
    """One World in a namespace, edited with kubectl. ``on_poll`` runs after each step of a wait."""

    replica_counts = (1, 3, 4, 4, 4, 5, 5)

    def __init__(self, namespace: Namespace, folder: Path):
        self.namespace, self.world = namespace, RunningWorld(namespace, NAME)
        self.on_poll: Callable[[], None] = lambda: None
        self.chain: list[Directory] = []
        """The membership directories as of the last ``read_chain``, oldest first."""
        self.could_commit_when_polled = False
        self._folder = folder

    def prepare(self) -> None:
        """Create the objects to which the drawn settings refer, and a Service for the clients.

        The World's own Service changes its port with an edit, and its address when the World is deleted.
        """
        certificate = Authority().issue()
        self.store("Secret", "tls", {"tls.crt": certificate.chain, "tls.key": certificate.private_key})
        self.store("ConfigMap", "company-ca", {"ca.crt": certificate.chain})
        priority = {"apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass", "metadata": {"name": "games"}}
        selector = {"agentworld.dev/world": NAME, "app.kubernetes.io/component": "gateway"}
        service = {"apiVersion": "v1", "kind": "Service", "metadata": {"name": "clients"}}
        self.namespace.apply(
            {**priority, "value": 0}, {**service, "spec": {"selector": selector, "ports": [{"port": 8080}]}}
        )

    @property
    def url(self) -> str:
        """The URL for clients. Reading it gives them the current token, which changes when the World is recreated."""
        url = self.namespace.service_url("clients")
        try:
            self.world.with_token(url)
        except CommandFailed:  # the World is deleted, or an edit has opened it and removed the token
            register_credentials(url, Credentials())
        return url

    # The user's access

    def resources(self, kind: str) -> dict[str, Body]:
        return {item["metadata"]["name"]: item for item in self.namespace.find(kind.lower())}

    def apply(self, manifests: Mapping[Key, Spec]) -> list[Key]:
        accepted = []
        for (kind, name), spec in manifests.items():
            manifest = {"apiVersion": API_VERSION, "kind": kind, "metadata": {"name": name}, "spec": spec}
            if self._is_accepted("apply", "-f", "-", stdin=manifest):
                accepted.append((kind, name))
        return accepted

    def patch(self, key: Key, fields: Spec) -> bool:
        return self._is_accepted("patch", *key, "--type=merge", "-p", json.dumps({"spec": fields}))

    def delete(self, key: Key) -> bool:
        return self._is_accepted("delete", *key, "--wait=false")

    def annotate(self, key: Key, name: str, value: str) -> None:
        self._is_accepted("annotate", "--overwrite", *key, f"{name}={value}")

    def _is_accepted(self, *words: str, stdin: object = None) -> bool:
        """Run kubectl. Return False if a validation rule refuses the edit, or the operator has deleted its object."""
        try:
            self.namespace.kubectl(*words, stdin=stdin)
        except CommandFailed as error:
            if not _REFUSAL.search(str(error)):
                raise
            print(f"    {str(error)[-300:]}")
            return False
        return True

    def store(self, kind: str, name: str, entries: Mapping[str, str]) -> None:
        content = {"stringData" if kind == "Secret" else "data": dict(entries)}
        self.namespace.apply({"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, **content})

    def drafts(self) -> list[Draft]:
        files = data_of(self.resources("ConfigMap").get(_DRAFTS, {}), "binaryData")
        return [read_draft(data, file=name) for name, data in sorted(files.items())]

    def replace_draft(self, name: str, draft: Draft | None) -> None:
        patch = {"binaryData": {name: draft and base64.b64encode(draft.encode()).decode()}}
        self._is_accepted("patch", "configmap", _DRAFTS, "--type=merge", "-p", json.dumps(patch))

    def approve_proposals(self, signers: Collection[Ed25519Signer]) -> None:
        """Let a key holder whose signature is missing paste the command line of each status into a shell."""
        keys = [key for key in self.resources("MembershipKey").values() if key["spec"].get("purpose") == "Governance"]
        governing = [(key.get("status") or {}).get("activeKeyId") for key in keys]
        holders = [signer for signer in signers if signer.key_id in governing]
        requests = {}
        for _, text in complaints(self):
            if asked := [item for item in signers if item.key_id in text] or holders:
                requests |= dict.fromkeys(_HOLDERS_COMMAND.findall(text), asked[0])
        # The words before "kubectl" set the path and the kubeconfig.
        shell = [*self.namespace.cluster.kubectl_command[:-1], "sh", "-c"]
        environment = {"AGENTWORLD_GATEWAY": self.url, "HOME": str(self._folder)}
        environment["AGENTWORLD_TOKEN"] = find_credentials(self.url).token
        for command, holder in requests.items():
            key_file = self._folder / "KEY.pem"
            key_file.write_bytes(holder.pem())
            key_file.chmod(0o600)
            done = subprocess.run(
                [*shell, f"PATH={shlex.quote(str(Path(sys.executable).parent))}:$PATH; {command}"],
                cwd=self._folder,
                env=environment,
                capture_output=True,
                text=True,
                timeout=TIMEOUT_SECONDS,
                check=False,
            )
            if done.returncode != 0:  # the status was outdated, and names the next command later
                print(f"    {command}: {done.stderr.strip()}")

    def supports(self, setting: Spec) -> bool:
        return not any(path.endswith(tuple(UNSUPPORTED)) for path in paths_of(setting))

    def is_retained(self) -> bool:
        """Return whether the operator has seen the World's deletion policy, and has adopted its objects."""
        world = self.resources("World").get(NAME)
        return self.has_seen(world) and "genesisHash" in world["status"]

    def restart(self) -> None:
        self.namespace.cluster.kill_operator()

    def delete_pod(self, name: str) -> None:
        self.delete(("Pod", name))

    # Waiting

    async def wait(self, steps: int) -> None:
        for _ in range(steps):
            await asyncio.sleep(STEP_SECONDS)
            _ = self.url  # a running load follows a new token
            self.on_poll()

    async def settle(self, *, sign: Callable[[], None] | None = None) -> None:
        """Wait until the World is at rest, or for a limited time. With ``sign``, the holders of offline keys sign."""
        state, signed = None, []
        began = changed = time.monotonic()
        while time.monotonic() - began < SETTLE_SECONDS:
            await self.wait(1)
            before, state = state, self._fingerprint()
            changed = changed if state == before else time.monotonic()
            quiet = time.monotonic() - changed
            if quiet < DONE_SECONDS:
                continue
            if sign is not None and (drafts := self.drafts()) and drafts != signed:
                signed, changed = drafts, time.monotonic()
                sign()
            elif quiet >= STUCK_SECONDS or self.has_converged() or self._is_stopped():
                return

    def _fingerprint(self) -> list[Any]:
        """Return the state without the parts that change with each block."""
        state: list[Any] = []
        for item in self.namespace.find("agentworld,pods"):
            metadata, status = item["metadata"], item.get("status") or {}
            conditions = [(row["type"], row["status"], row.get("reason")) for row in status.get("conditions", [])]
            epoch = status.get("directory", {}).get("epoch")
            state.append((metadata["uid"], metadata.get("generation"), conditions, epoch))
        return state

    def _is_stopped(self) -> bool:
        reasons = [self.condition(WORLD, kind).get("reason") for kind in ("Ready", "Reconciling", "Paused")]
        is_seen = self.has_seen(self.resources("World").get(NAME))
        return is_seen and not {"Hibernated", "Paused"}.isdisjoint(reasons)

    def has_converged(self) -> bool:
        are_seen = all(self.has_seen(item) for kind in KINDS for item in self.resources(kind).values())
        return are_seen and self.is_done() and not any(complaints(self))

    # The view of the oracles

    async def read_chain(self) -> None:
        async with GatewayClient(self.url, patience=TIMEOUT_SECONDS) as client:
            epoch = (await client.status())["directory"]["epoch"]
            self.chain = [await client.directory(number) for number in range(1, epoch + 1)]

    def successors(self) -> list[Directory]:
        """Return nothing, because the oracles run only at rest, when the World's status shows no pending directory."""
        return []

    def private_key_ids(self) -> set[str]:
        secrets = self.namespace.find("secrets", f"agentworld.dev/world={NAME}")
        return {key_id for secret in secrets for key_id in keys_in(secret)}

    def revoked_by_node(self) -> dict[str, Collection[str]]:
        return {name: node.get("revocations", {}).get("key_ids", []) for name, node in self.world.nodes().items()}

    def policy_by_node(self) -> dict[str, AccessPolicy | None]:
        """Return the stored policy for each validator that reports its revision, and None for any other."""
        policy = read_policy(NAME, self.resources("Secret"))
        statuses = {name: NodeStatus.from_json(node) for name, node in self.world.nodes().items() if node}
        return {
            name: policy if policy and status.access_revision == policy.revision else None
            for name, status in statuses.items()
        }

    def is_done(self) -> bool:
        return all(self.condition(WORLD, kind).get("status") == "False" for kind in ("Reconciling", "Stalled"))

    def has_seen(self, resource: Body | None) -> bool:
        observed = ((resource or {}).get("status") or {}).get("observedGeneration")
        return resource is not None and observed == resource["metadata"]["generation"]


class OutsideOracles(Oracles):
    """The simulator's oracles for a World at rest, and a watch over the edits of generated resources."""

    def __init__(self, plane: RealCluster, user: User):
        super().__init__(plane, user)
        self._accepted: dict[Key, tuple[str, Spec, int]] = {}
        """For each generated resource that the operator has seen: its UID, its edits, and the number of notes then."""

    def watch(self) -> None:
        """Record the accepted edits and revocations, and check the resources that have been generated again."""
        live = {(kind, name): item for kind in KINDS[1:3] for name, item in self.plane.resources(kind).items()}
        for key in [key for key in self._accepted if key not in live and not self._is_implied(key)]:
            del self._accepted[key]
        for key, resource in live.items():
            if not self.plane.has_seen(resource):
                continue
            self.accepted_revocations |= {entry["keyId"] for entry in resource["spec"].get("revoked", [])}
            if is_generated(resource):
                self._check_generated(key, resource)
            else:
                self._accepted.pop(key, None)

    def _is_implied(self, key: Key) -> bool:
        """Return whether the manifests still call for a generated resource."""
        git, (kind, name) = self.user.git, key
        if name == f"{NAME}-governance":
            return not self.user.spec.get("governance", {}).get("keys")
        if kind == "MembershipKey" and any(spec.get("validator") == name for spec in git.values()):
            return False
        return name in [f"{NAME}-{number}" for number in range(self.user.spec["validators"]["replicas"])]

    def _check_generated(self, key: Key, resource: Body) -> None:
        uid, edits = resource["metadata"]["uid"], edited_fields(parse_manifest(resource))
        former_uid, former, known_notes = self._accepted.get(key, (uid, edits, 0))
        prefixes = tuple(f"{verb} {' '.join(key)} " for verb in ("patch", "apply"))
        if uid != former_uid and not any(note.startswith(prefixes) for note in self.user.notes[known_notes:]):
            self.reached["edited resource generated again"] += bool(former)
            # The operator may add the revocations that it has accepted from another MembershipKey.
            has_revocations = all(entry in edits.get("revoked", []) for entry in former.get("revoked", []))
            is_kept = has_revocations and {**former, "revoked": None} == {**edits, "revoked": None}
            require(is_kept, "KEPT", f"{' '.join(key)} had the edits {former}, and now has {edits}")
        self._accepted[key] = uid, edits, len(self.user.notes)
