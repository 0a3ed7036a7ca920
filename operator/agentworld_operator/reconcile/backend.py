"""The Kubernetes backend of the shared control plane, which stores keys in Secrets and documents in ConfigMaps.

Each generation of a MembershipKey has its own Secret. A private key is stored before it is used, and is never
overwritten. A validator's pod mounts a second Secret, its key directory, with copies of the keys that it may sign with.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import logging
from collections.abc import Collection, Mapping, Sequence

from agentworld_client.access.credentials import internal_credentials
from agentworld_client.gateway import GatewayClient
from agentworld_client.keys import generate
from agentworld_control.backend import SignedDocuments, fit_revocations, key_reuse_error
from agentworld_core.access import InternalKey
from agentworld_core.codec import decode, encode
from agentworld_core.errors import AgentWorldError, InvalidField
from agentworld_core.ids import peer_id_of
from agentworld_core.manifests.member_specs import KeyReference
from agentworld_core.manifests.resources import MembershipKey, Validator
from agentworld_core.membership.rotation import KeyRing, RotationProgress
from agentworld_core.messages import Directory, KeyEntry, Revocation
from agentworld_core.planning.topology import FOLLOWERS, NodePlan, Topology
from agentworld_core.signing import Ed25519Signer, key_id_of
from agentworld_operator.plan import files
from agentworld_operator.plan.access import read_internal_key
from agentworld_operator.plan.files import documents_config_map
from agentworld_operator.plan.keys import (
    KEY_LABEL,
    ROTATION_PROGRESS,
    SPEC_GENERATION,
    format_progress,
    read_keys,
    read_private_key,
)
from agentworld_operator.plan.pod_state import PodState, read_pod_state
from agentworld_operator.reconcile.apply import Applier
from agentworld_operator.reconcile.context import Context
from agentworld_operator.resources import objects
from agentworld_operator.resources.objects import Object, data_of, name_of

log = logging.getLogger(__name__)

_REVOCATION_PREFIX = "revocation-"
MAX_DELETED_SECRETS = 64
"""The limit for one key in one reconcile. A stored key ring may have thousands, which must not delay other work."""


class KubernetesBackend:
    """The Kubernetes implementation of the control plane's ``Backend``, for one reconcile of one World.

    - ``stored_keys`` has the generations of each MembershipKey, by name. It is updated when a key is written.
    - ``identities`` and ``peer_ids`` have the network identities that ``ensure_identity`` has loaded, by validator
      name.
    - ``pods`` has the pods that existed when the backend was created, which are the nodes that can be polled.

    A validator's key directory records which of its keys is active. For governance keys, the membership ConfigMap
    records that. Methods raise InvalidField if a key or identity cannot be used or created.
    """

    def __init__(self, context: Context, applier: Applier, topology: Topology):
        self._context = context
        self._applier = applier
        self._world = topology.world.metadata
        references = [key.spec.secret_ref for key in topology.keys]
        self._referenced_secrets = {reference.name for reference in references if reference is not None}
        self._is_party = bool(topology.party)
        self._validator_of_key = {key.name: key.spec.validator for key in topology.keys}
        recorded = _read_active_governance_keys(applier, self._world.name)
        self._active_governance_keys = {key: value for key, value in recorded.items() if key in self._validator_of_key}
        self.stored_keys = read_keys(self._validator_of_key, applier.owned("Secret"))
        self.peer_ids: dict[str, str] = {}
        self.identities: dict[str, Ed25519Signer] = {}
        validators = [applier.get_owned("Pod", node.name) for node in topology.nodes if node.kind == "validator"]
        pods = [*validators, *(pod for kind in FOLLOWERS for pod in applier.pods_of(kind))]
        self._internal_key = read_internal_key(self._world.name, applier.owned("Secret"))
        states = [read_pod_state(name_of(pod), pod) for pod in pods if pod is not None]
        self.pods = {state.name: self.with_credentials(state) for state in states}

    # Private keys

    def ring(self, key: str) -> KeyRing:
        """Return the generations of a MembershipKey, together with the id of the active one."""
        validator = self._validator_of_key[key]
        if validator:
            active_key_id = key_id_in(self._applier.get("Secret", objects.key_dir_secret(validator)), "active")
        else:
            active_key_id = self._active_governance_keys.get(key, "")
        return self.stored_keys[key].ring(active_key_id)

    def signers(self, key: str) -> Mapping[int, Ed25519Signer]:
        """Return the private keys of a MembershipKey that have not been destroyed, by generation."""
        return {
            stored.entry.generation: stored.signer
            for stored in self.stored_keys[key].usable
            if stored.signer is not None
        }

    async def recover(self, key: MembershipKey, trusted: Sequence[KeyEntry]) -> None:
        """Recreate the Secret of a lost key from a copy. Raise InvalidField if none of the ``trusted`` keys has one.

        The copy may be in the validator's key directory, in ``spec.secretRef`` or in ``spec.publicKey``. The user may
        also have recreated the Secret with only the private key. A Secret that holds a different key is never
        overwritten.
        """
        copies = await self._find_copies(key)
        for entry in trusted:
            name = objects.key_secret(key.name, entry.generation)
            live = await self._get_secret(name)
            existing_keys = keys_in(live)
            copy = existing_keys.get(entry.key_id) or copies.get(entry.key_id)
            if copy is None or (existing_keys and entry.key_id not in existing_keys):
                continue
            log.warning("Secret %s is missing, recreating it from a copy of its key", name)
            desired = files.key_secret(self._world, key.name, entry.generation, copy)
            desired["metadata"]["annotations"][SPEC_GENERATION] = str(key.spec.generation)
            if live is None:
                await self._applier.create(desired)
            else:
                patch = {"metadata": _labels_and_annotations(desired), "data": desired["data"]}
                await self._applier.try_patch(live, patch)
            self._reload_key(key.name)
            return
        # If no generation was ever stored and the key comes from spec.secretRef, the user has yet to provide it.
        if self.stored_keys[key.name].keys or not key.spec.secret_ref:
            raise await self._lost_key_error(key, trusted[0])

    async def _find_copies(self, key: MembershipKey) -> Mapping[str, Ed25519Signer | bytes]:
        """Return the keys, by key id, from which a lost Secret of a MembershipKey could be recreated.

        The source is ``spec.publicKey`` (a public key only), or else the user's Secret in ``spec.secretRef``, or else
        the Secret of keys that the validator's pod mounts.
        """
        if key.spec.public_key:
            public_key = bytes.fromhex(key.spec.public_key)
            return {key_id_of(public_key): public_key}
        if key.spec.secret_ref is not None:
            return keys_in(await self._get_secret(key.spec.secret_ref.name))
        return keys_in(self._applier.get("Secret", objects.key_dir_secret(key.spec.validator)))

    async def _lost_key_error(self, key: MembershipKey, entry: KeyEntry) -> InvalidField:
        """Build the error for a lost key that the nodes trust. Its remedy is the command that restores the key."""
        name = objects.key_secret(key.name, entry.generation)
        consequence = "Without this key, membership changes and revocations cannot be signed"
        if key.spec.validator:
            consequence = (
                f"{key.spec.validator} can vote until its pod restarts. The key is replaced automatically if a quorum"
                " is voting and the governance keys can sign"
            )
        state, remedy = "is missing, but should contain", "restore it from a backup, or from a copy of its private key:"
        command = f"create secret generic {name} --from-file={files.PRIVATE_KEY}"
        if await self._get_secret(name) is not None:
            # The Secret holds another key, which may have no other copy, so the user must save it first.
            state, remedy = "does not contain", f"first save the current content: kubectl get secret {name} -o json -n"
            remedy += f" {self._world.namespace} > {name}.json; then replace it with a copy of the correct private key:"
            data = f'{{"data":{{"{files.PRIVATE_KEY}":"$(base64 -w0 {files.PRIVATE_KEY})"}}}}'
            command = f"patch secret {name} -p {json.dumps(data)}"
        return InvalidField(
            f"{state} key {entry.key_id} (generation {entry.generation}), which the nodes trust. {consequence}",
            field=f"Secret {name}",
            remedy=f"{remedy} kubectl {command} -n {self._world.namespace}",
        )

    async def _get_secret(self, secret: str) -> Object | None:
        return await self._context.kube.get("Secret", self._world.namespace, secret)

    async def make_key(self, key: MembershipKey, generation: int) -> None:
        """Create the Secret for one generation of a key, from ``spec.publicKey``, ``spec.secretRef`` or a new key.

        Raise InvalidField if the user's key is missing, or is already used by another generation.
        """
        signer: Ed25519Signer | bytes
        if key.spec.public_key:
            signer = bytes.fromhex(key.spec.public_key)
            existing = self.stored_keys[key.name].by_id(key_id_of(signer))
            if existing is not None and existing.entry.generation != generation:
                raise key_reuse_error(key.name, existing.entry.key_id, generation)
        elif key.spec.secret_ref is not None:
            signer = await self._read_referenced_key(key.spec.secret_ref, f"MembershipKey {key.name} spec.secretRef")
            if self.stored_keys[key.name].by_id(signer.key_id):
                raise InvalidField(
                    "contains the key of an earlier generation",
                    field=f"Secret {key.spec.secret_ref.name}",
                    value=signer.key_id,
                    remedy="store a new key in this Secret, or set spec.secretRef to another Secret",
                )
        else:
            signer = generate()
        desired = files.key_secret(self._world, key.name, generation, signer)
        desired["metadata"]["annotations"][SPEC_GENERATION] = str(key.spec.generation)
        await self._applier.create(desired)
        self._reload_key(key.name)

    async def save_rotation(self, key: str, progress: RotationProgress, active_key_id: str) -> None:
        """Store the progress of a rotation on the Secret of the key's newest generation.

        For a governance key, also remember the active key id, which the next call of ``store`` writes.
        """
        newest = self.stored_keys[key].newest
        live = self._applier.get("Secret", newest.secret) if newest is not None else None
        if newest is not None and newest.progress != progress and live is not None:
            await self._applier.try_annotate(live, {ROTATION_PROGRESS: format_progress(progress)})
            self._reload_key(key)
        if active_key_id and not self._validator_of_key[key]:
            self._active_governance_keys[key] = active_key_id

    async def write_key_folder(self, node: NodePlan, signers: Mapping[int, Ed25519Signer], active_key_id: str) -> None:
        """Write the Secret that a validator's pod mounts as its key directory."""
        await self._applier.ensure(files.key_dir_secret(self._world, node.name, signers, active_key_id))

    async def destroy_keys(self, key: str, key_ids: Collection[str]) -> None:
        """Remove the given private keys from their Secrets. The public keys stay as a record."""
        for stored in self.stored_keys[key].usable:
            live = self._applier.get("Secret", stored.secret)
            if stored.entry.key_id in key_ids and live is not None:
                await self._applier.try_patch(live, {"data": {files.PRIVATE_KEY: None}})
        self._reload_key(key)

    async def forget_keys(self, key: str, key_ids: Collection[str]) -> None:
        """Delete the Secrets of the given generations, if we have created them and they hold only a public key."""
        names = [stored.secret for stored in self.stored_keys[key].keys if stored.entry.key_id in key_ids]
        secrets = [self._applier.get_owned("Secret", name) for name in names if name not in self._referenced_secrets]
        unneeded = [
            live
            for live in secrets
            if live and live.get("type") == files.KEY_SECRET_TYPE and data_of(live).keys() <= {"key-id", "public-key"}
        ]
        for live in unneeded[:MAX_DELETED_SECRETS]:
            await self._applier.try_delete(live)
        self._reload_key(key)

    async def supplied_key_id(self, key: MembershipKey) -> str:
        """Return the id of the key in ``spec.publicKey`` or ``spec.secretRef``, or an empty string."""
        if key.spec.secret_ref is not None:
            field = f"MembershipKey {key.name} spec.secretRef"
            return (await self._read_referenced_key(key.spec.secret_ref, field)).key_id
        return key_id_of(bytes.fromhex(key.spec.public_key)) if key.spec.public_key else ""

    def _reload_key(self, name: str) -> None:
        self.stored_keys.update(read_keys([name], self._applier.owned("Secret")))

    async def _read_referenced_key(self, reference: KeyReference, field: str) -> Ed25519Signer:
        """Return the private key in a Secret of the user. Raise InvalidField if it is missing or malformed."""
        secret = await self._get_secret(reference.name)
        if secret is None:
            message = "refers to a Secret that does not exist"
            raise InvalidField(message, field=field, value=reference.name, remedy="create the Secret")
        return read_private_key(secret, reference.key, where=f"Secret {reference.name}")

    # Network identities

    async def ensure_identity(self, validator: Validator, *, lost: str = "") -> None:
        """Load the key that identifies a validator to its peers, and create its Secret if necessary.

        The key is stored in ``identities``, and its peer id in ``peer_ids``.

        The caller sets ``lost`` to the validator's old peer id if its key is missing and must not be replaced by a new
        one. In that case, raise InvalidField unless the user has restored the old key.
        """
        reference = validator.spec.identity.secret_ref
        name = objects.identity_secret(validator.name) if reference is None else reference.name
        live = await self._get_secret(name) if lost else None
        if lost and lost not in [peer_id_of(signer.public_key) for signer in keys_in(live).values()]:
            state = "is missing" if live is None else "contains a different network identity"
            raise InvalidField(
                f"{state}. The other validators know {validator.name} as {lost}, and cannot approve a new identity"
                " without its vote",
                field=f"Secret {name}",
                remedy=(
                    f"if you have edited spec.identity of Validator {validator.name}, revert that edit or add"
                    " validators. Otherwise, restore the Secret from a backup. Do not restart pod"
                    f" {validator.name} until then"
                ),
            )
        if reference is not None:
            signer = await self._read_referenced_key(reference, f"Validator {validator.name} spec.identity.secretRef")
        else:
            desired = files.identity_secret(self._world, validator.name, generate())
            patch = {"metadata": _labels_and_annotations(desired)}
            if live is not None and not await self._applier.try_patch(live, patch):
                return
            stored = await self._applier.create(desired)
            if stored is None:
                return
            signer = read_private_key(stored, files.IDENTITY_FILE, where=f"Secret {name}")
        self.identities[validator.name] = signer
        self.peer_ids[validator.name] = peer_id_of(signer.public_key)

    # Governance documents and node clients

    def signed(self) -> SignedDocuments:
        """Return the signed documents in the membership ConfigMap. A damaged entry is logged and skipped."""
        config = self._applier.get_owned("ConfigMap", objects.membership_config(self._world.name))
        directory, revocations = None, {}
        for name, data in sorted(data_of(config or {}, "binaryData").items()):
            try:
                if name == files.DIRECTORY_FILE:
                    directory = decode(Directory, data)
                elif name.startswith(_REVOCATION_PREFIX):
                    statement = decode(Revocation, data)
                    revocations[statement.key_id] = statement
            except AgentWorldError as error:
                log.warning("ignoring the corrupt ConfigMap entry %s of World %s: %s", name, self._world.name, error)
        return SignedDocuments(revocations=revocations, directory=directory)

    async def store(self, signed: SignedDocuments) -> None:
        """Write the signed documents and the active governance keys to the membership ConfigMap, if there are any."""
        documents = {
            f"{_REVOCATION_PREFIX}{statement.key_id}.cbor": encode(statement)
            for statement in fit_revocations(signed.revocations.values())
        }
        if signed.directory is not None:
            documents[files.DIRECTORY_FILE] = encode(signed.directory)
        if documents or self._active_governance_keys:
            desired = documents_config_map(self._world, objects.membership_config(self._world.name), documents)
            if signed.active is not None and signed.active.epoch > 1:
                members = dataclasses.replace(signed.active, revoked=(), signatures=())
                desired["metadata"]["annotations"][objects.ACTIVE_MEMBERS] = objects.to_base64(encode(members))
            await self._applier.ensure({**desired, "data": dict(sorted(self._active_governance_keys.items()))})

    def unsigned(self) -> Mapping[str, bytes]:
        """Return the drafts that wait for signatures, by file name. Every signer may write their ConfigMap."""
        return data_of(self._unsigned_config_map or {}, "binaryData")

    async def save_unsigned(self, files: Mapping[str, bytes]) -> None:
        """Replace the stored drafts with these files. Raise Conflict if their ConfigMap has changed since it was read.

        An empty ConfigMap is deleted, except for a party of a shared world, whose user submits documents through it.
        """
        live = self._unsigned_config_map
        desired = documents_config_map(self._world, objects.unsigned_config(self._world.name), files)
        if live is None:
            if files or self._is_party:
                await self._applier.create(desired)
        elif not (files or self._is_party):
            await self._applier.try_delete(live)
        elif self.unsigned() != files:
            removals = dict.fromkeys(live.get("binaryData") or {})
            version = {"resourceVersion": live["metadata"]["resourceVersion"]}
            content = {**removals, **desired["binaryData"]}
            await self._applier.try_patch(live, {"metadata": version, "binaryData": content})

    @property
    def _unsigned_config_map(self) -> Object | None:
        return self._applier.get_owned("ConfigMap", objects.unsigned_config(self._world.name))

    def client(self, node: str, **options: float) -> GatewayClient:
        """Return an API client for the named pod. ``options`` are passed to ``node_client``."""
        return self._context.client_of(self.pods[node], **options)

    def with_credentials(self, pod: PodState, peer_ids: Collection[str] = ()) -> PodState:
        """Return a pod's state with the credentials for its internal port, if it has one.

        The node must prove that it belongs to this World, and have one of ``peer_ids`` unless there are none.
        """
        if not pod.has_access_file:
            return pod
        if not self._internal_key:
            return dataclasses.replace(pod, address="")  # the node cannot be checked until it has a new key
        credentials = internal_credentials(InternalKey(self._internal_key), frozenset(peer_ids))
        return dataclasses.replace(pod, credentials=credentials)

    def expect_identities(self, peer_ids: Mapping[str, Collection[str]]) -> None:
        """Require one of the given peer ids from each of the named pods, in all later requests to its internal port."""
        self.pods = {name: self.with_credentials(pod, peer_ids.get(name, ())) for name, pod in self.pods.items()}


def _read_active_governance_keys(applier: Applier, world: str) -> dict[str, str]:
    config = applier.get_owned("ConfigMap", objects.membership_config(world)) or {}
    return {str(key): str(value) for key, value in (config.get("data") or {}).items()}


def find_governance_names(context: Context, applier: Applier, world: str) -> set[str]:
    """Return the names of the stored keys that govern a World, or did so, whether or not their resources exist."""
    key_ids = set(_read_active_governance_keys(applier, world).values())
    for result in context.membership.values():  # the ConfigMap may have been deleted, or not have been written yet
        key_ids.update(key.key_id for item in (result.directory, result.pending) if item for key in item.governance)
    secrets = [secret for secret in applier.owned("Secret").values() if objects.label(secret, KEY_LABEL)]
    return {objects.label(secret, KEY_LABEL) for secret in secrets if key_id_in(secret, "key-id") in key_ids}


def key_dir_revision(secret: Object | None) -> str:
    """Return a string that changes with the keys in a key directory Secret, or an empty string without the Secret."""
    return "" if secret is None else f"{'.'.join(sorted(data_of(secret)))}.{key_id_in(secret, 'active')[:8]}"


def _labels_and_annotations(desired: Object) -> Object:
    """Return the labels and annotations of ``desired``. Patching them into a user's object marks it as the World's."""
    return {part: desired["metadata"][part] for part in ("labels", "annotations")}


def keys_in(secret: Object | None) -> dict[str, Ed25519Signer]:
    """Return the private keys in any entry of a Secret, by key id. Entries that are not keys are ignored."""
    signers = {}
    for entry, data in data_of(secret or {}).items():
        with contextlib.suppress(InvalidField):
            signer = Ed25519Signer.from_pem(data, field=entry)
            signers[signer.key_id] = signer
    return signers


def key_id_in(secret: Object | None, entry: str) -> str:
    """Return the key id in an entry of a Secret, or an empty string if the Secret or the entry is missing.

    The entry is ``active`` in a key directory, and ``key-id`` in the Secret of a key generation.
    """
    return "" if secret is None else data_of(secret).get(entry, b"").decode(errors="replace").strip()
