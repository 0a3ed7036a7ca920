"""The world directory, in which the supervisor stores a world's manifests, keys, genesis and node data.

::

    world.json                    the manifests that were last applied, with the sources of WorldModules
    deployments/<module>/         the build of a WorldModule, and the progress of its deployment
    deployments/agent-keys.json   the status of each AgentKey
    deployments/limits.json       the progress of the limits that the World declares
    world.yaml, origin/           for a forked or shared world: its manifests for the user to edit, and the state
                                  and modules from which the genesis is built
    genesis.cbor                  the genesis, which is written once and never changed
    lease.json.<version>          the leader's lease, with a few earlier versions
    reconcile.json.<version>      the lease of the node that compares the revocations of all nodes
    peers.json                    all nodes and their addresses
    gateway.json                  the port for clients
    settings.json                 the settings that all nodes reload while they run
    instance.json                 the ID that tells this directory from its copies
    original-bucket.json          after the reset of a copy: the backup location of its original
    time.json                     whether the world is paused, and its speed
    share.json, share*.pem        the secrets of the share links, and a TLS certificate for each address
    share.private                 exists once the rules have had secrets, which the links to play and to watch hide
    secrets/                      the entries of the Secrets that the World refers to, readable only by the owner
    access/                       the access policy, the internal key, token rotations and a generated CA
    tokens/<name>                 the current value of each generated token
    keys/<key>/                   a MembershipKey: a private key g<n>.pem per generation, and metadata in ring.json
    keys/identities/              a backup copy of each node's network identity
    revocations/<key id>.cbor     signed revocations
    confirmations.json            the nodes that have yet to confirm each revocation
    problems.json                 the problems that stay in the status until a node has checked them again
    next-directory.cbor           the pending membership directory, if one is waiting for a block or for signatures
    directory.cbor                for a party: the latest known membership directory, with the others' addresses
    renewal.cbor                  the draft that gives a restored world new validator keys, until it is fully signed
    unsigned/                     drafts that are waiting for signatures, where all signers can find them
    nodes/<node>/config.json      the node's startup configuration
    nodes/<node>/internal.json    the internal port that it was last started with
    nodes/<node>/identity.pem     its network identity
    nodes/<node>/keys/            its key directory: g<n>.pem, and the ID of its signing key in the file "active"
    nodes/<node>/data/            its data directory, with its blocks and the record of its votes
    nodes/<node>/log              its output
    supervisor.json, lock         the control endpoint and the lock of the running supervisor
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import logging
import os
import re
import shlex
import shutil
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence, Set
from pathlib import Path
from typing import Any, cast

from agentworld_client import keys as key_files
from agentworld_control.backend import SignedDocuments, key_reuse_error
from agentworld_control.restore.key_backup import BackedUpKey, KeyBackup
from agentworld_core.access import ACCESS_FILE
from agentworld_core.codec import decode, encode
from agentworld_core.errors import AgentWorldError, InvalidField, NewerFormat
from agentworld_core.ids import ID_PATTERN, peer_id_of
from agentworld_core.manifests.delivery_spec import SecretEntry
from agentworld_core.manifests.world_spec import ObjectStoreSpec, RestoreSpec
from agentworld_core.membership.directory import key_entry
from agentworld_core.membership.drafts import Draft, read_draft
from agentworld_core.membership.rotation import KeyRing, RotationProgress
from agentworld_core.messages import GENESIS_LIMIT, Directory, Genesis, Revocation
from agentworld_core.planning.membership import keys_in_use
from agentworld_core.planning.node_config import (
    PEERS_FILE,
    SETTINGS_FILE,
    NodeConfig,
    NodeSettings,
    Renewal,
    SealedKeys,
)
from agentworld_core.planning.topology import Topology, with_former_governance
from agentworld_core.signing import Ed25519Signer, key_id_of
from agentworld_node.storage.filesystem import LOCAL_FILES, unused_path
from agentworld_supervisor import layout
from agentworld_supervisor.endpoints import ACCESS_DIR, INTERNAL_PORT_FILE, InternalPort
from agentworld_supervisor.files import check_link_support, write_file
from agentworld_util.file_locks import locked_directory
from agentworld_util.os_errors import reason_of, remedy_of, system_refused
from agentworld_util.own_files import delete_own, is_system_file, list_own

log = logging.getLogger(__name__)

UNSIGNED_DIR = "unsigned"
DEPLOYMENTS_DIR = "deployments"
DEV_ORIGINS = f"{DEPLOYMENTS_DIR}/dev-origins.json"
_GATEWAY_FILE = "gateway.json"
ORIGINAL_BUCKET_FILE = "original-bucket.json"
EDITABLE_MANIFESTS, ORIGIN_DIR = "world.yaml", "origin"


class WorldDir:
    """Reads and writes the files of one local world: manifests, genesis, keys and node configurations.

    Every file is replaced atomically. A damaged file that can be recreated is moved aside and treated as missing.
    """

    def __init__(self, folder: Path):
        self.folder = folder.absolute()
        self.genesis_file = self.folder / "genesis.cbor"
        self.lease_file = self.folder / "lease.json"
        self.peers_file = self.folder / PEERS_FILE
        self.settings_file = self.folder / SETTINGS_FILE
        self.secrets_folder = self.folder / "secrets"
        self.access_file = self.folder / ACCESS_DIR / ACCESS_FILE
        self._signer_cache: dict[bytes, Ed25519Signer] = {}
        self._genesis_cache: tuple[bytes, Genesis] | None = None

    def prepare(self) -> None:
        """Create the world directory if it is missing.

        Raise InvalidField if it cannot be used, or if it contains unrelated files and no world.
        """
        try:
            self.folder.mkdir(parents=True, exist_ok=True, mode=0o700)
            unrelated = [path.name for path in self.folder.iterdir() if not _is_expected(path)]
            check_link_support(self.folder)
        except OSError as error:
            raise InvalidField(
                f"cannot be used: {reason_of(error)}", field="--data", value=self.folder, remedy=remedy_of(error)
            ) from error
        if unrelated and not (self.folder / "world.json").exists():
            raise InvalidField(
                f"does not contain a world, and is not empty: it contains {min(unrelated)}",
                field="--data",
                value=self.folder,
                remedy="specify an empty directory",
            )

    def clear(self) -> list[str]:
        """Delete the world except for its manifests, and return the names of the unrelated files that remain.

        The keys are deleted too. In a new world of the same name, the votes that they signed for the old one would
        count as equivocation.
        """
        trash_dir = self.folder / _TRASH_DIR
        if trash_dir.exists():  # an earlier call was interrupted
            self._empty_trash()
        trash_dir.mkdir(mode=0o700)
        # Move everything aside before deleting it. Renaming is almost instant, so an interruption of the slow deletion
        # does not leave a partial world.
        for path in list_own(self.folder, layout.TOP_LEVEL_NAMES):
            path.rename(trash_dir / path.name)
        self._empty_trash()
        self._signer_cache.clear()
        preserved = ("world.json", EDITABLE_MANIFESTS, ORIGIN_DIR, ORIGINAL_BUCKET_FILE, "lock")
        left = [path for path in sorted(self.folder.iterdir()) if path.name not in preserved]
        own_dirs = list_own(self.folder, layout.TOP_LEVEL_NAMES)
        left = [entry for path in left for entry in (list_own(path, "(?s).*") if path in own_dirs else [path])]
        return [path.relative_to(self.folder).as_posix() for path in left if not is_system_file(path)]

    def _empty_trash(self) -> None:
        """Delete our files in the trash directory, and move the user's files back to where they were."""
        trash_dir = self.folder / _TRASH_DIR
        _delete_secrets(trash_dir / "secrets", self._stored_secret_names(trash_dir / "secrets"))
        (trash_dir / "secrets" / _SECRET_NAMES_FILE).unlink(missing_ok=True)
        delete_own(trash_dir, layout.own_files(trash_dir))
        if trash_dir.exists():
            for path in trash_dir.iterdir():
                target = self.folder / path.name
                path.rename(unused_path(LOCAL_FILES, target, "kept") if target.exists() else target)
            trash_dir.rmdir()

    def has_required_files(self, node_ids: Iterable[str]) -> bool:
        """Return whether the stored manifests, the genesis and the network identities of these nodes all exist."""
        identities = [self.node_folder(node_id) / "identity.pem" for node_id in node_ids]
        return all(path.exists() for path in (self.folder / "world.json", self.genesis_file, *identities))

    def node_folder(self, node_id: str) -> Path:
        """Return the path of the directory with a node's configuration, keys, data and log."""
        return self.folder / "nodes" / node_id

    # Manifests, genesis and governance documents

    def manifests(self) -> list[dict[str, Any]]:
        """Return the manifests that were last applied, or an empty list if there are none yet.

        Raise InvalidField if the file is damaged, and NewerFormat if a later release wrote it.
        """
        path = self.folder / "world.json"
        try:
            stored = json.loads(path.read_text())
            if isinstance(stored, dict) and "format" in stored:  # format 1 is a plain list without a version
                raise NewerFormat("the world directory", stored["format"], known=1, field=str(path))
            return list(stored)
        except FileNotFoundError:
            return []
        except (ValueError, TypeError) as error:
            command = f"agentworld up -f FILE --data {shlex.quote(str(self.folder))}"
            remedy = (
                f"apply the manifests again with `{command}`. If they are lost,"
                " create new manifests with `agentworld init`"
            )
            raise _damaged_file_error(path, error, remedy) from error

    def save_manifests(self, manifests: Iterable[Mapping[str, Any]]) -> None:
        """Store the applied manifests in ``world.json``."""
        self._write_json(self.folder / "world.json", list(manifests))

    def genesis(self) -> Genesis | None:
        """Return the stored genesis, or None if there is none yet. Raise InvalidField if the file is damaged."""
        try:
            data = self.genesis_file.read_bytes()
            # Cached, because a genesis with an initial state is slow to decode.
            if self._genesis_cache is None or self._genesis_cache[0] != data:
                self._genesis_cache = data, decode(Genesis, data, limit=GENESIS_LIMIT)
            return self._genesis_cache[1]
        except FileNotFoundError:
            return None
        except AgentWorldError as error:
            raise _damaged_file_error(
                self.genesis_file, error, "restore it from a backup or an archive of this world"
            ) from error

    def save_genesis(self, genesis: Genesis) -> None:
        """Store the world's genesis, which can be done only once.

        Raise InvalidField if there already is one, or if the nodes still have blocks of a lost genesis.
        """
        if self.genesis_file.exists():
            raise InvalidField("already has a genesis", field=str(self.folder))
        if any(map(_has_been_used, layout.data_dirs(self.folder))):
            # A new genesis would start a different world, which these nodes would reject.
            raise InvalidField(
                "is missing, but the nodes already have blocks of this world",
                field=str(self.genesis_file),
                remedy="restore it from a backup or an archive of this world, or specify another directory",
            )
        self.write(self.genesis_file, encode(genesis))

    def signed(self) -> SignedDocuments:
        """Return the stored revocations, signed here or received from nodes, and any pending membership directory."""
        paths = list_own(self.folder / "revocations", layout.REVOCATION_FILE)
        revocations = [self.read(path, lambda data: decode(Revocation, data)) for path in paths]
        return SignedDocuments(
            revocations={statement.key_id: statement for statement in revocations if statement is not None},
            directory=self.read(self.folder / "next-directory.cbor", lambda data: decode(Directory, data)),
        )

    def save_signed(self, signed: SignedDocuments) -> None:
        """Store revocations and the pending membership directory. Call this before sending them to any node.

        A stored revocation is never overwritten. The stored directory is deleted if ``signed`` has none.
        """
        for statement in signed.revocations.values():
            path = self.folder / "revocations" / f"{statement.key_id}.cbor"
            if not path.exists():
                self.write(path, encode(statement))
        for key_id in signed.expired:
            (self.folder / "revocations" / f"{key_id}.cbor").unlink(missing_ok=True)
        path = self.folder / "next-directory.cbor"
        if signed.directory is None:
            path.unlink(missing_ok=True)
        else:
            self.write(path, encode(signed.directory))

    def last_directory(self) -> Directory | None:
        """Return the latest membership directory that this party of a shared world has stored, or None.

        It provides the addresses of the other parties.
        """
        return self.read(self.folder / "directory.cbor", lambda data: decode(Directory, data))

    def save_last_directory(self, directory: Directory) -> None:
        """Store a party's latest membership directory, unless one with the same or a later epoch is already stored.

        The next start needs its addresses, because by then all founders may have moved from the addresses in the
        genesis.
        """
        stored = self.last_directory()
        if stored is None or stored.epoch < directory.epoch:
            self.write(self.folder / "directory.cbor", encode(directory))

    def rekey_draft(self) -> Draft | None:
        """Return the draft that gives a restored world new validator keys, or None if no such draft needs signatures.

        The world cannot start until this membership directory is fully signed.
        """
        path = self.folder / "renewal.cbor"
        return self.read(path, lambda data: read_draft(data, file=str(path)))

    def save_rekey_draft(self, draft: Draft) -> None:
        """Store the draft of the membership directory that gives a restored world new validator keys.

        Once the draft is fully signed, write it to the nodes' settings instead, and delete the draft file.
        """
        path = self.folder / "renewal.cbor"
        if draft.lacks():
            self.write(path, draft.encode())
            return
        renewal = Renewal.of(self.reached(), cast("Directory", draft.document))
        self._write_json(self.settings_file, dataclasses.replace(self._settings(), renewal=renewal).to_dict())
        path.unlink(missing_ok=True)

    def unsigned(self) -> dict[str, bytes]:
        """Return the contents of the drafts that are waiting for signatures, by file name."""
        paths = list_own(self.folder / UNSIGNED_DIR, layout.DRAFT_FILE)
        contents = {path.name: self.read(path, bytes) for path in paths}
        return {name: data for name, data in contents.items() if data is not None}

    def save_unsigned(self, files: Mapping[str, bytes], *, before: Mapping[str, bytes]) -> None:
        """Store ``files``, by name, as the documents that are waiting for signatures, and delete all others.

        ``before`` is the result of an earlier call of ``unsigned``. A file that has changed since then, for example
        because a user has just signed it, is preserved for the next reconcile.
        """
        folder = self.folder / UNSIGNED_DIR
        if files == before or (before and not folder.exists()):
            return
        try:
            folder.mkdir(mode=0o700, exist_ok=True)
            # `agentworld governance sign` takes the same lock, so it cannot write between our read and our writes.
            with locked_directory(folder):
                current = self.unsigned()
                for name in [name for name in {**current, **files} if current.get(name) == before.get(name)]:
                    if name in files:
                        self.write(folder / name, files[name])
                    else:
                        (folder / name).unlink(missing_ok=True)
        except OSError as error:
            raise system_refused(error, "failed to write to the world directory", path=folder) from error

    # Keys

    def signers(self, key: str) -> dict[int, Ed25519Signer]:
        """Return the stored private keys of the MembershipKey named ``key``, by generation number."""
        paths = list_own(self.folder / "keys" / key, layout.KEY_FILE)
        return {int(path.stem[1:]): key_files.load(path, parse=self._parse_signer) for path in paths}

    def all_signers(self) -> list[Ed25519Signer]:
        """Return the stored private keys of all generations of all MembershipKeys."""
        folders = list_own(self.folder / "keys", ID_PATTERN)
        return [signer for folder in folders for signer in self.signers(folder.name).values()]

    def destroy_keys(self, key: str, key_ids: Collection[str]) -> None:
        """Delete the given private keys of a MembershipKey, and keep their public keys in its ``ring.json``."""
        for number, signer in self.signers(key).items():
            if signer.key_id in key_ids:
                folder, metadata = self.folder / "keys" / key, self._ring_metadata(key)
                ended = metadata["ended"] | {str(number): signer.public_key.hex()}
                self._write_json(folder / "ring.json", metadata | {"ended": ended})
                (folder / f"g{number}.pem").unlink(missing_ok=True)
                self._signer_cache.clear()

    def forget_keys(self, key: str, key_ids: Collection[str]) -> None:
        """Remove the given public keys of a MembershipKey from its ``ring.json``."""
        metadata = self._ring_metadata(key)
        for number, public_key in list(metadata["ended"].items()):
            if key_id_of(bytes.fromhex(public_key)) in key_ids:
                del metadata["ended"][number]
                metadata["asked"].pop(number, None)
        self._write_json(self.folder / "keys" / key / "ring.json", metadata)

    def make_key(self, key: str, generation: int, *, asked: int) -> Ed25519Signer:
        """Return the private key of one generation of a MembershipKey, creating it first if it does not exist.

        ``asked`` is the manifest's current ``spec.generation``, and is recorded with a new key. It can be lower than
        ``generation``, because scheduled rotations and revocations also create generations.
        """
        path = self.folder / "keys" / key / f"g{generation}.pem"
        if not path.exists():
            metadata = self._ring_metadata(key)
            self._write_json(
                path.with_name("ring.json"), metadata | {"asked": metadata["asked"] | {str(generation): asked}}
            )
            os.stat(self.folder)  # Raises if the world directory was deleted, so that we do not recreate a part of it.
            key_files.save(key_files.generate(), path)
        return key_files.load(path)

    def create_initial_keys(self, topology: Topology) -> None:
        """Create the missing initial keys of a new world or party. Do nothing once there is a genesis.

        From then on, the membership reconcile decides which keys to create, based on the keys that the nodes trust.
        """
        if self.genesis() is not None:
            return
        for key in keys_in_use(topology):
            number = key.spec.generation
            if key.spec.public_key:
                if not self.ring(key.name).generations:
                    self.record_public_key(key.name, number, key.spec.public_key, asked=number)
            elif not self.signers(key.name):
                self.make_key(key.name, number, asked=number)

    def record_public_key(self, key: str, generation: int, public_key: str, *, asked: int) -> None:
        """Record the public key of a generation whose private key is held offline.

        ``asked`` is the ``spec.generation`` of the manifest. Raise InvalidField if another generation already uses this
        key.
        """
        metadata, existing = self._ring_metadata(key), self.ring(key).by_id(key_id_of(bytes.fromhex(public_key)))
        if existing is not None and existing.generation != generation:
            raise key_reuse_error(key, existing.key_id, generation)
        changes = {"asked": {str(generation): asked}, "ended": {str(generation): public_key}}
        self._write_json(
            self.folder / "keys" / key / "ring.json",
            metadata | {name: metadata[name] | change for name, change in changes.items()},
        )

    def recover_keys(self, key: str, node_id: str, trusted: Collection[str]) -> bool:
        """Recover a MembershipKey's missing private keys from a node's key directory; return whether any was found.

        Only the keys whose IDs are in ``trusted`` are copied.
        """
        recovered = False
        for path in list_own(self.node_folder(node_id) / "keys", layout.KEY_FILE):
            with contextlib.suppress(AgentWorldError):
                destination = self.folder / "keys" / key / path.name
                if key_files.load(path, parse=self._parse_signer).key_id in trusted and not destination.exists():
                    self.write(destination, path.read_bytes())
                    recovered = True
        return recovered

    def with_former_governance(self, topology: Topology) -> Topology:
        """Add the default governance key to a topology if it is stored, although the World now names other keys."""
        name = f"{topology.world.name}-governance"
        return with_former_governance(topology, [name] if self.ring(name).generations else [])

    def build_key_backup(self, manifests: Sequence[Mapping[str, Any]], topology: Topology) -> KeyBackup:
        """Build a key backup: the manifests, keys and network identities needed to restore the world."""
        return KeyBackup(
            manifests=manifests,
            keys={key.name: BackedUpKey(self.ring(key.name), self.signers(key.name)) for key in topology.keys},
            identities={
                node.node_id: self.identity(node.node_id) for node in topology.nodes if node.kind == "validator"
            },
        )

    def import_key_backup(self, backup: KeyBackup) -> None:
        """Write the keys and network identities from a key backup into this world directory."""
        for name, key in backup.keys.items():
            for number, signer in key.signers.items():
                self.write(self.folder / "keys" / name / f"g{number}.pem", signer.pem())
            ended = {
                str(entry.generation): entry.public_key.hex()
                for entry in key.ring.generations
                if entry.generation not in key.signers
            }
            asked = {str(number): asked for number, asked in key.ring.asked.items()}
            updates = {"asked": asked, "ended": ended, "active_key_id": key.ring.active_key_id}
            self._write_json(self.folder / "keys" / name / "ring.json", self._ring_metadata(name) | updates)
        for node_id, identity in backup.identities.items():
            self.write(self.folder / "keys" / "identities" / f"{node_id}.copy", identity.pem())

    def lost_key_path(self, key: str, generation: int) -> Path:
        """Return the path of a MembershipKey's lost private key file, for use in an error message.

        If the file of the newest generation that was created here is missing, return its path. Otherwise return the
        path for ``generation``.
        """
        generations = [int(number) for number in self._ring_metadata(key)["asked"]]
        folder = self.folder / "keys" / key
        newest = folder / f"g{max(generations, default=generation)}.pem"
        return folder / f"g{generation}.pem" if newest.exists() else newest

    def ring(self, key: str) -> KeyRing:
        """Return a MembershipKey's key ring: its public keys by generation, active key and rotation progress.

        If the metadata in ``ring.json`` is lost, the newest key becomes the active one. A key rotation that was in
        progress then starts its waiting periods again.
        """
        metadata = self._ring_metadata(key)
        public_keys = {int(number): bytes.fromhex(text) for number, text in metadata["ended"].items()}
        public_keys |= {number: signer.public_key for number, signer in self.signers(key).items()}
        ring = KeyRing(
            generations=tuple(key_entry(public_key, number) for number, public_key in sorted(public_keys.items())),
            asked={number: int(metadata["asked"].get(str(number), number)) for number in sorted(public_keys)},
            progress=RotationProgress(**metadata["progress"]),
        )
        active = ring.by_id(metadata["active_key_id"]) or ring.newest
        return ring if active is None else dataclasses.replace(ring, active_key_id=active.key_id)

    def save_rotation(self, key: str, progress: RotationProgress, active_key_id: str) -> None:
        """Store the progress of a MembershipKey's rotation and the ID of its signing key in its ``ring.json``."""
        asked = {str(number): asked for number, asked in self.ring(key).asked.items()}
        updates = {"asked": asked, "active_key_id": active_key_id, "progress": dataclasses.asdict(progress)}
        self._write_json(self.folder / "keys" / key / "ring.json", self._ring_metadata(key) | updates)

    def _ring_metadata(self, key: str) -> dict[str, Any]:
        """Return the contents of a MembershipKey's ``ring.json``, or empty defaults if it is missing or damaged.

        ``asked`` maps each generation to the ``spec.generation`` for which it was created. ``ended`` holds the public
        keys of the generations whose private keys were deleted or are held offline. ``name`` tells the directory from
        a copy of it.
        """

        def read(text: bytes) -> dict[str, Any]:
            metadata: dict[str, Any] = {"asked": {}, "ended": {}, "active_key_id": "", "progress": {}} | json.loads(
                text
            )
            progress = {name: value for name, value in metadata["progress"].items() if name in _PROGRESS_FIELDS}
            # These conversions only validate the entries: they raise if the file is damaged.
            _ = [(int(number), int(asked)) for number, asked in metadata["asked"].items()]
            _ = [
                (int(number), key_id_of(bytes.fromhex(public_key))) for number, public_key in metadata["ended"].items()
            ]
            return metadata | {"progress": progress, "name": key}

        return self.read(self.folder / "keys" / key / "ring.json", read) or read(b"{}")

    # Nodes

    def node_configs(self) -> list[NodeConfig]:
        """Return the stored configurations of all nodes, sorted by node ID."""
        configs = [self.node_config(path.name) for path in layout.node_dirs(self.folder)]
        return [config for config in configs if config is not None]

    def node_config(self, node_id: str) -> NodeConfig | None:
        """Return the stored configuration of a node, or None if it is missing or damaged."""

        def read(text: bytes) -> NodeConfig:
            # Ignore fields from other releases. The configuration is regenerated from the manifests anyway.
            stored = json.loads(text)
            return NodeConfig.from_dict({name: value for name, value in stored.items() if name in _NODE_CONFIG_FIELDS})

        return self.read(self.node_folder(node_id) / "config.json", read)

    def save_node_configs(self, configs: Iterable[NodeConfig], remote_peers: Iterable[Mapping[str, Any]] = ()) -> None:
        """Write each node's ``config.json``, and list these nodes and ``remote_peers`` in ``peers.json``."""
        peers = []
        for config in configs:
            self._write_json(self.node_folder(config.node_id) / "config.json", config.to_dict())
            peer_id = peer_id_of(self.identity(config.node_id).public_key)
            addresses = [f"127.0.0.1:{config.p2p_port}"]
            row = {"node_id": config.node_id, "peer_id": peer_id, "addresses": addresses, "roles": list(config.roles)}
            peers.append(row)
        self._write_json(self.peers_file, [*peers, *remote_peers])

    def save_internal_port(self, node_id: str, port: int | None) -> None:
        """Record the internal port that a node is started with, or delete the record."""
        path = self.node_folder(node_id) / INTERNAL_PORT_FILE
        if port is None:
            path.unlink(missing_ok=True)
            return
        record = InternalPort(port=port, peer_id=peer_id_of(self.identity(node_id).public_key))
        self._write_json(path, dataclasses.asdict(record))

    def save_entry_port(self, port: int) -> None:
        """Store the port at which clients reach the world, so that ``last_port`` can return it later."""
        self._write_json(self.folder / _GATEWAY_FILE, {"port": port})

    def save_settings(self, settings: NodeSettings) -> None:
        """Write the settings that all nodes reload while they run, with the local paths filled in.

        Some entries of the file do not come from the manifests and are preserved: the highest known block height, the
        encrypted key backup, and the bucket and the new validator keys of a restore.
        """
        if self.is_original_bucket(settings.storage.object_store):
            storage = dataclasses.replace(settings.storage, object_store=None, prune_to_bucket=False)
            settings = dataclasses.replace(settings, storage=storage)
        lease, secrets_folder = str(self.folder / "reconcile.json"), str(self.secrets_folder)
        stored = self._settings()
        merged = dataclasses.replace(
            settings,
            reconcile_lease=lease,
            secrets_folder=secrets_folder,
            reached=stored.reached,
            sealed=stored.sealed,
            renewal=stored.renewal,
            restored=stored.restored,
        )
        self._write_json(self.settings_file, merged.to_dict())

    def save_original_bucket(self, store: ObjectStoreSpec) -> None:
        """Record a backup location that no later world in this directory may use."""
        self._write_json(self.folder / ORIGINAL_BUCKET_FILE, _location_of(store))

    def is_original_bucket(self, store: ObjectStoreSpec | None) -> bool:
        """Return whether ``save_original_bucket`` has recorded this location."""
        return store is not None and self.read(self.folder / ORIGINAL_BUCKET_FILE, json.loads) == _location_of(store)

    def restore_source(self) -> RestoreSpec | None:
        """Return the bucket of a restore for as long as no node has fetched the history, and otherwise None."""
        return self._settings().restored

    def save_restore_source(self, source: RestoreSpec) -> None:
        """Store the bucket from which the nodes fetch the history, whichever bucket the manifests name later."""
        self._write_json(self.settings_file, dataclasses.replace(self._settings(), restored=source).to_dict())

    def forget_restore_source(self) -> None:
        """Remove the bucket of a restore and its credentials, if there is one."""
        settings = self._settings()
        if settings.restored is not None and settings.restored.from_ is not None:
            _delete_secrets(self.secrets_folder, (entry.file_name for entry in settings.restored.from_.secrets))
            self._write_json(self.settings_file, dataclasses.replace(settings, restored=None).to_dict())

    def reached(self) -> int:
        """Return the stored block height that the world is known to have reached, or 0 before its first block."""
        return self._settings().reached

    def members_known_at(self) -> int:
        """Return the block height that a node must have reached before its view of the membership can be relied on.

        This is the highest height that the world is known to have reached. If the world was restored with new validator
        keys, it is at least the height of the block that introduces those keys.
        """
        settings = self._settings()
        rekey_height = settings.renewal.height + 1 if settings.renewal.directory else 0
        return max(settings.reached, rekey_height)

    def lacking_nodes(self) -> dict[str, list[str]]:
        """Return the nodes that had yet to confirm each revocation at the last reconcile, by key ID."""

        def parse(data: bytes) -> dict[str, list[str]]:
            return {str(key_id): [*map(str, names)] for key_id, names in json.loads(data).items()}

        return self.read(self.folder / "confirmations.json", parse) or {}

    def save_lacking_nodes(self, lacking: Mapping[str, Sequence[str]]) -> None:
        """Store the nodes that have yet to confirm each revocation, so that a restart reopens none."""
        self._write_json(self.folder / "confirmations.json", lacking)

    def known_problems(self) -> list[dict[str, str]]:
        """Return the rows that ``save_known_problems`` has stored."""

        def parse(data: bytes) -> list[dict[str, str]]:
            return [{name: str(value) for name, value in row.items()} for row in json.loads(data)]

        return self.read(self.folder / "problems.json", parse) or []

    def save_known_problems(self, rows: Sequence[Mapping[str, str]]) -> None:
        """Store the problems that outlast their nodes, so that a restart clears none."""
        self._write_json(self.folder / "problems.json", rows)

    def save_reached(self, height: int) -> None:
        """Store a block height that the world is known to have reached."""
        self._write_json(self.settings_file, dataclasses.replace(self._settings(), reached=height).to_dict())

    def sealed_keys(self) -> SealedKeys:
        """Return the encrypted key backup that the nodes upload to the bucket. It is empty if there is none."""
        return self._settings().sealed

    def save_sealed_keys(self, sealed: SealedKeys) -> None:
        """Write the encrypted key backup to the nodes' settings, so that they upload it to the bucket."""
        self._write_json(self.settings_file, dataclasses.replace(self._settings(), sealed=sealed).to_dict())

    def _settings(self) -> NodeSettings:
        stored = self.read(self.settings_file, lambda data: NodeSettings.from_dict(json.loads(data)))
        return NodeSettings() if stored is None else stored

    def save_secrets(
        self, contents: Mapping[str, bytes], secrets: Collection[SecretEntry], *, keep: Collection[SecretEntry] = ()
    ) -> list[str]:
        """Store the entries of Secrets that the nodes need, and return a message for each one that is still missing.

        ``contents`` holds new values by file name. ``secrets`` lists all entries that are needed; any other entry of
        the world is deleted, unless it is in ``keep``. The nodes read an entry again each time they use it.
        """
        needed = {item.file_name: item for item in (*secrets, *keep)}
        _delete_secrets(self.secrets_folder, self._stored_secret_names(self.secrets_folder) - needed.keys())
        self._store_secret_names(needed.keys())
        for name, data in contents.items():
            self.write(self.secrets_folder / name, data)
        return self.missing_secrets(secrets)

    def claim_secrets(self, secrets: Iterable[SecretEntry]) -> None:
        """Record that the files of these entries are the world's, so that they are deleted once it does not need them.

        The user chooses the name of an entry, so an entry cannot be told from a copy of one without this record.
        """
        self._store_secret_names({item.file_name for item in secrets} | self._stored_secret_names(self.secrets_folder))

    def _store_secret_names(self, names: Set[str]) -> None:
        if names:
            self._write_json(self.secrets_folder / _SECRET_NAMES_FILE, sorted(names))
        else:
            (self.secrets_folder / _SECRET_NAMES_FILE).unlink(missing_ok=True)

    def _stored_secret_names(self, folder: Path) -> set[str]:
        names = self.read(folder / _SECRET_NAMES_FILE, lambda data: {Path(name).name for name in json.loads(data)})
        return names or set()

    def missing_secrets(self, secrets: Iterable[SecretEntry]) -> list[str]:
        """Return a message for each of these entries of Secrets that is not stored in the world directory."""
        return [
            f"the World refers to the entry {item.key} of {item.KIND} {item.name}, which is missing; apply the"
            f" {item.KIND}'s manifest together with the World's"
            for item in dict.fromkeys(secrets)
            if not (self.secrets_folder / item.file_name).exists()
        ]

    def identity(self, node_id: str) -> Ed25519Signer:
        """Return the private key that identifies a node on the network, creating it on first use.

        A lost identity is restored from a backup copy under ``keys/identities``. A new identity would require a
        membership change, for which a small world has no quorum without this node.
        """
        path, backup_path = (
            self.node_folder(node_id) / "identity.pem",
            self.folder / "keys" / "identities" / f"{node_id}.copy",
        )
        identity = self.read(path, lambda data: self._parse_signer(data, field=str(path)))
        if identity is None:
            identity = (
                self.read(backup_path, lambda data: self._parse_signer(data, field=str(backup_path)))
                or key_files.generate()
            )
            self.write(path, identity.pem())
        self.write(backup_path, identity.pem())
        return identity

    def write_key_folder(self, node_id: str, generations: Mapping[int, Ed25519Signer], active: str) -> None:
        """Write exactly these private keys to a node's key directory, and mark the key ID ``active`` for signing."""
        folder = self.node_folder(node_id) / "keys"
        folder.mkdir(parents=True, exist_ok=True, mode=0o700)
        wanted = {f"g{number}.pem": signer.pem() for number, signer in generations.items()}
        for name, data in wanted.items():
            self.write(folder / name, data)
        self.write(folder / "active", f"{active}\n".encode())
        for path in list_own(folder, layout.KEY_FILE):
            if path.name not in wanted:
                path.unlink()

    def signing_key_name(self, node_id: str) -> str | None:
        """Return the name of the MembershipKey that a node signs with, or None if its key directory does not tell."""
        try:
            active = (self.node_folder(node_id) / "keys" / "active").read_text().strip()
        except OSError:
            return None
        names = (path.name for path in list_own(self.folder / "keys", ID_PATTERN))
        return next(
            (name for name in names if any(signer.key_id == active for signer in self.signers(name).values())), None
        )

    def remove_node(self, node_id: str, *, delete_data: bool) -> None:
        """Delete the configuration of a node that has left, and optionally its data directory. Its identity is kept."""
        folder = self.node_folder(node_id)
        (folder / "config.json").unlink(missing_ok=True)
        self.save_internal_port(node_id, None)
        if delete_data:
            try:
                delete_own(folder / "data", layout.DATA_FILES)
            except OSError as error:
                log.warning("failed to delete the data of node %s: %s", node_id, error)

    def _parse_signer(self, data: bytes, **names: str) -> Ed25519Signer:
        """Parse a PEM private key. Results are cached, because each reconcile reads the same key files many times."""
        signer = self._signer_cache.get(data)
        if signer is None:
            signer = self._signer_cache[data] = Ed25519Signer.from_pem(data, **names)
        return signer

    def read[T](self, path: Path, parse: Callable[[bytes], T]) -> T | None:
        """Return the parsed contents of a file that can be recreated, or None if it is missing or unusable.

        An unusable file is renamed to ``NAME.unusable``. Other OSErrors, such as an I/O error, are raised, because they
        do not mean that the file is damaged.
        """
        try:
            return parse(path.read_bytes())
        except FileNotFoundError, NotADirectoryError:
            return None
        except (PermissionError, IsADirectoryError, *_PARSE_ERRORS) as error:
            aside = path.with_name(f"{path.name}.unusable")
            log.warning("%s is unusable (%s); renaming it to %s and recreating it", path, error, aside.name)
            if aside.is_dir():
                shutil.rmtree(aside)
            os.replace(path, aside)
            return None

    def write(self, path: Path, data: bytes) -> None:
        """Atomically replace a file in the world directory, unless it already has this content."""
        try:
            write_file(path, data, within=self.folder)
        except OSError as error:
            raise system_refused(error, "failed to write to the world directory", path=path) from error

    def _write_json(self, path: Path, value: Any) -> None:
        self.write(path, (json.dumps(value, indent=2, sort_keys=True) + "\n").encode())


_TRASH_DIR = ".deleted"
_SECRET_NAMES_FILE = ".entries.json"  # noqa: S105 - a file name
_NODE_CONFIG_FIELDS = frozenset(field.name for field in dataclasses.fields(NodeConfig))
_PARSE_ERRORS = (ValueError, KeyError, TypeError, AttributeError, AgentWorldError)
"""The exceptions that parsing a damaged file can raise."""
_PROGRESS_FIELDS = frozenset(field.name for field in dataclasses.fields(RotationProgress))


def _is_expected(path: Path) -> bool:
    """Return whether an entry may be in a world directory before its manifests are stored."""
    is_own = path.name in (_TRASH_DIR, "lock") or re.fullmatch(layout.TOP_LEVEL_NAMES, path.name) is not None
    return is_own or is_system_file(path)


def _location_of(store: ObjectStoreSpec) -> list[str]:
    return [dataclasses.replace(store, path_style=True).url, store.bucket, store.prefix.strip("/")]


def _has_been_used(data_dir: Path) -> bool:
    """Return whether a node has run on a data directory. After a reset, its ``log`` may still hold the user's files."""
    return bool(list_own(data_dir / "log", r"lock|[0-9]+\.wal"))


def _delete_secrets(folder: Path, names: Iterable[str]) -> None:
    for name in names:
        (folder / name).unlink(missing_ok=True)


def _damaged_file_error(path: Path, error: Exception, remedy: str) -> InvalidField:
    return InvalidField(f"is damaged: {error}", field=str(path), remedy=remedy)


def last_port(folder: Path, world: str) -> int | None:
    """Return the port at which clients reach the world in ``folder``, or did in its last run; None if it never ran."""
    candidates = [(folder / _GATEWAY_FILE, "port")]
    # Earlier releases did not write gateway.json. They gave this port to the first gateway, or else to the first node.
    configs = [path / "config.json" for path in layout.node_dirs(folder) if (path / "config.json").exists()]
    configs.sort(key=lambda path: path.parent.name != f"{world}-gateway-0")
    if configs:
        candidates.append((configs[0], "http_port"))
    for path, field in candidates:
        with contextlib.suppress(OSError, ValueError, LookupError, TypeError):
            return int(json.loads(path.read_text())[field])
    return None
