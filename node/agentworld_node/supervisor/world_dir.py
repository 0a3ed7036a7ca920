"""Folder of a local world: keys, genesis and node folders.

::

    world.json                    the manifests as last applied
    world.yaml, origin/           of a world that goes on from another one, or is shared: its manifests, for a person
                                  to edit, and the state and the modules from which the genesis is made
    genesis.cbor                  made once, never changed
    lease.json.<version>          the writer lease, and the last versions before
    reconcile.json.<version>      the lease of the node that compares the revocations of all
    peers.json                    all nodes and where they listen
    gateway.json                  the port of the clients
    settings.json                 what all nodes follow while they run
    time.json                     whether the world is paused, and how fast it runs
    share.json, share*.pem        the secrets of the links for guests, and a certificate for each address
    secrets/                      what nodes need of Secrets, for the owner alone
    keys/<key>/                   a MembershipKey: g<n>.pem, and ring.json, what is known of the generations
    keys/identities/              a copy of each network identity
    revocations/<key id>.cbor     signed statements
    next-directory.cbor           the epoch that waits for a block or for signatures, if one does
    directory.cbor                of a party: the epoch that was in force last, for the addresses of the others
    renewal.cbor                  that with which a restored world gets new validators, while it lacks signatures
    unsigned/                     documents that wait for signatures, where all signers find them
    nodes/<node>/config.json      what the node starts from
    nodes/<node>/identity.pem     its network identity
    nodes/<node>/keys/            its key folder: g<n>.pem and active
    nodes/<node>/data/            its blocks, and what it has signed
    nodes/<node>/log              its output
    supervisor.json, lock         of the supervisor that runs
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
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, TypeVar, cast

from agentworld_client import keys as key_files
from agentworld_client.util.os_errors import reason_of, remedy_of, system_refused
from agentworld_control.backend import SignedDocuments, key_reuse_error
from agentworld_control.restore.key_backup import BackedUpKey, KeyBackup
from agentworld_core.codec import decode, encode
from agentworld_core.errors import AgentWorldError, InvalidField, NewerFormat
from agentworld_core.ids import peer_id_of
from agentworld_core.manifests.delivery_spec import SecretEntry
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
from agentworld_core.planning.topology import Topology
from agentworld_core.signing import Ed25519Signer, key_id_of
from agentworld_node.supervisor.files import check_links, locked, write_file

log = logging.getLogger(__name__)

UNSIGNED = "unsigned"
GATEWAY = "gateway.json"
EDITABLE, ORIGIN = "world.yaml", "origin"

_T = TypeVar("_T")


class WorldFolder:
    """Reads and writes the folder of one world; every file is replaced whole or not at all."""

    def __init__(self, folder: Path):
        self.folder = folder.absolute()
        self.genesis_file = self.folder / "genesis.cbor"
        self.lease_file = self.folder / "lease.json"
        self.peers_file = self.folder / PEERS_FILE
        self.settings_file = self.folder / SETTINGS_FILE
        self.secrets_folder = self.folder / "secrets"
        self._parsed: dict[bytes, Ed25519Signer] = {}
        self._genesis: tuple[bytes, Genesis] | None = None

    def prepare(self) -> None:
        """Makes the folder; refuses one that holds something else than a world."""
        try:
            self.folder.mkdir(parents=True, exist_ok=True, mode=0o700)
            strangers = [path.name for path in self.folder.iterdir() if not _OWN_NAMES.fullmatch(path.name)]
            check_links(self.folder)
        except OSError as error:
            raise InvalidField(
                f"cannot be used: {reason_of(error)}", field="--data", value=self.folder, remedy=remedy_of(error)
            ) from error
        if strangers and not (self.folder / "world.json").exists():
            raise InvalidField(
                "is not empty and holds no world", field="--data", value=self.folder, remedy="name an empty folder"
            )

    def clear(self) -> list[str]:
        """Deletes the world but its manifests, so that another begins here; returns what is not of a world and stays.

        The keys go too: what they have signed for the old world would count as lies in a new one of the same name.
        """
        bin_folder = self.folder / _DELETED
        shutil.rmtree(bin_folder, ignore_errors=True)  # of a time that was interrupted
        bin_folder.mkdir(mode=0o700)
        staying = ("world.json", EDITABLE, ORIGIN, "lock", _DELETED)
        inside = [path for path in sorted(self.folder.iterdir()) if path.name not in staying]
        own = [path for path in inside if _MADE_HERE.fullmatch(path.name)]
        # Out of the way first, which takes no time, so that an interruption leaves no half of a world.
        for path in own:
            path.rename(bin_folder / path.name)
        shutil.rmtree(bin_folder)
        self._parsed.clear()
        return [path.name for path in inside if path not in own]

    def is_whole(self, node_ids: Iterable[str]) -> bool:
        """True while everything is there that a running world needs from the start."""
        identities = [self.node_folder(node_id) / "identity.pem" for node_id in node_ids]
        return all(path.exists() for path in (self.folder / "world.json", self.genesis_file, *identities))

    def node_folder(self, node_id: str) -> Path:
        """The folder of a node."""
        return self.folder / "nodes" / node_id

    # The world

    def manifests(self) -> list[dict[str, Any]]:
        """Returns the manifests as last applied; empty before the first time."""
        path = self.folder / "world.json"
        try:
            stored = json.loads(path.read_text())
            if isinstance(stored, dict) and "format" in stored:  # it was a list as long as there was one format
                raise NewerFormat("the folder of the world", stored["format"], known=1, field=str(path))
            return list(stored)
        except FileNotFoundError:
            return []
        except (ValueError, TypeError) as error:
            again = f"agentworld up -f FILE --data {shlex.quote(str(self.folder))}"
            remedy = f"give the manifests again: {again}; `agentworld init` writes some where they are lost"
            raise _damaged(path, error, remedy) from error

    def save_manifests(self, manifests: Iterable[Mapping[str, Any]]) -> None:
        """Stores the applied manifests."""
        self._write_json(self.folder / "world.json", list(manifests))

    def genesis(self) -> Genesis | None:
        """Returns the genesis, None before it was made."""
        try:
            data = self.genesis_file.read_bytes()
            if self._genesis is None or self._genesis[0] != data:  # with a state, it takes its time
                self._genesis = data, decode(Genesis, data, limit=GENESIS_LIMIT)
            return self._genesis[1]
        except FileNotFoundError:
            return None
        except AgentWorldError as error:
            raise _damaged(
                self.genesis_file, error, "restore it from a backup, or from an archive of this world"
            ) from error

    def save_genesis(self, genesis: Genesis) -> None:
        """Stores the genesis; a world has one for ever."""
        if self.genesis_file.exists():
            raise InvalidField("has a genesis already", field=str(self.folder))
        if next(self.folder.glob("nodes/*/data/log"), None) is not None:
            # Another genesis would begin another world, which these nodes refuse.
            raise InvalidField(
                "is missing, and the nodes have blocks of its world",
                field=str(self.genesis_file),
                remedy="restore it from a backup, or from an archive of this world; or name another folder",
            )
        self._write(self.genesis_file, encode(genesis))

    def signed(self) -> SignedDocuments:
        """Returns the revocations that were signed or learned of here, and the directory that may wait for a block."""
        paths = sorted((self.folder / "revocations").glob("*.cbor"))
        found = [self._read(path, lambda data: decode(Revocation, data)) for path in paths]
        return SignedDocuments(
            revocations={statement.key_id: statement for statement in found if statement is not None},
            directory=self._read(self.folder / "next-directory.cbor", lambda data: decode(Directory, data)),
        )

    def save_signed(self, signed: SignedDocuments) -> None:
        """Stores the documents before any node receives them; the first revocation of a key stays."""
        for statement in signed.revocations.values():
            path = self.folder / "revocations" / f"{statement.key_id}.cbor"
            if not path.exists():
                self._write(path, encode(statement))
        path = self.folder / "next-directory.cbor"
        if signed.directory is None:
            path.unlink(missing_ok=True)
        else:
            self._write(path, encode(signed.directory))

    def last_directory(self) -> Directory | None:
        """Returns the newest directory that a party has seen, for the addresses in it."""
        return self._read(self.folder / "directory.cbor", lambda data: decode(Directory, data))

    def save_last_directory(self, directory: Directory) -> None:
        """Notes where the other parties are: by the next start the founders may all have moved. The newest stays."""
        known = self.last_directory()
        if known is None or known.epoch < directory.epoch:
            self._write(self.folder / "directory.cbor", encode(directory))

    def renewal(self) -> Draft | None:
        """Returns the directory of new validators that this world cannot start without, until it is complete."""
        path = self.folder / "renewal.cbor"
        return self._read(path, lambda data: read_draft(data, file=str(path)))

    def save_renewal(self, draft: Draft) -> None:
        """Stores the directory of new validators; once all have signed it, it is for the nodes."""
        path = self.folder / "renewal.cbor"
        if draft.lacks():
            self._write(path, draft.encode())
            return
        renewal = Renewal.of(self.reached(), cast("Directory", draft.document))
        self._write_json(self.settings_file, dataclasses.replace(self._settings(), renewal=renewal).to_dict())
        path.unlink(missing_ok=True)

    def unsigned(self) -> dict[str, bytes]:
        """Returns the files that wait for signatures, by name."""
        paths = sorted((self.folder / UNSIGNED).glob("[!.]*.cbor"))
        found = {path.name: self._read(path, bytes) for path in paths}
        return {name: data for name, data in found.items() if data is not None}

    def save_unsigned(self, files: Mapping[str, bytes], *, before: Mapping[str, bytes]) -> None:
        """Leaves these files alone there; one that is no longer as it was ``before`` stays for the next pass."""
        folder = self.folder / UNSIGNED
        if files == before or (before and not folder.exists()):
            return
        try:
            folder.mkdir(mode=0o700, exist_ok=True)
            with locked(folder):  # as `governance sign` does: it must not write between this look and what follows
                now = self.unsigned()
                for name in [name for name in {**now, **files} if now.get(name) == before.get(name)]:
                    if name in files:
                        self._write(folder / name, files[name])
                    else:
                        (folder / name).unlink(missing_ok=True)
        except OSError as error:
            raise system_refused(error, "a file of the world cannot be written", path=folder) from error

    # Keys

    def signers(self, key: str) -> dict[int, Ed25519Signer]:
        """Returns the signers of a MembershipKey by generation."""
        found = {}
        for path in sorted((self.folder / "keys" / key).glob("g*.pem")):
            if path.stem[1:].isdecimal():
                found[int(path.stem[1:])] = key_files.load(path, parse=self._parse)
        return found

    def all_signers(self) -> list[Ed25519Signer]:
        """Returns the signers of every generation of every MembershipKey."""
        folders = sorted((self.folder / "keys").glob("*"))
        return [signer for folder in folders for signer in self.signers(folder.name).values()]

    def destroy_keys(self, key: str, key_ids: Collection[str]) -> None:
        """Destroys private keys that nothing trusts any more; what they were stays known."""
        for number, signer in self.signers(key).items():
            if signer.key_id in key_ids:
                folder, noted = self.folder / "keys" / key, self._notes(key)
                ended = noted["ended"] | {str(number): signer.public_key.hex()}
                self._write_json(folder / "ring.json", noted | {"ended": ended})
                (folder / f"g{number}.pem").unlink(missing_ok=True)
                self._parsed.clear()

    def make_key(self, key: str, generation: int, *, asked: int) -> Ed25519Signer:
        """Makes the key of a generation, for which ``spec.generation`` was ``asked``, or returns it when it exists."""
        path = self.folder / "keys" / key / f"g{generation}.pem"
        if not path.exists():
            noted = self._notes(key)
            self._write_json(path.with_name("ring.json"), noted | {"asked": noted["asked"] | {str(generation): asked}})
            os.stat(self.folder)  # raises where it was deleted, so that no piece of it is made again
            key_files.save(key_files.generate(), path)
        return key_files.load(path)

    def make_first_keys(self, topology: Topology) -> None:
        """Makes the keys that a world or a party begins with; later on, what nodes trust decides which are made."""
        for key in () if self.genesis() is not None else keys_in_use(topology):
            number = key.spec.generation
            if key.spec.public_key:
                if not self.ring(key.name).generations:
                    self.note_public_key(key.name, number, key.spec.public_key, asked=number)
            elif not self.signers(key.name):
                self.make_key(key.name, number, asked=number)

    def note_public_key(self, key: str, generation: int, public_key: str, *, asked: int) -> None:
        """Notes a generation whose private half is kept elsewhere; InvalidField for the key of another generation."""
        noted, known = self._notes(key), self.ring(key).by_id(key_id_of(bytes.fromhex(public_key)))
        if known is not None and known.generation != generation:
            raise key_reuse_error(key, known.key_id, generation)
        changes = {"asked": {str(generation): asked}, "ended": {str(generation): public_key}}
        self._write_json(
            self.folder / "keys" / key / "ring.json",
            noted | {name: noted[name] | change for name, change in changes.items()},
        )

    def recover_keys(self, key: str, node_id: str, trusted: Collection[str]) -> bool:
        """Copies these keys, where a node has them, into the folder of its MembershipKey; False when it has none."""
        found = False
        for path in sorted((self.node_folder(node_id) / "keys").glob("g*.pem")):
            with contextlib.suppress(AgentWorldError):
                copy = self.folder / "keys" / key / path.name
                if key_files.load(path, parse=self._parse).key_id in trusted and not copy.exists():
                    self._write(copy, path.read_bytes())
                    found = True
        return found

    def kept(self, manifests: Sequence[Mapping[str, Any]], topology: Topology) -> KeyBackup:
        """Returns what the world cannot be made again without, besides its blocks."""
        return KeyBackup(
            manifests=manifests,
            keys={key.name: BackedUpKey(self.ring(key.name), self.signers(key.name)) for key in topology.keys},
            identities={node.node_id: self.identity(node.node_id) for node in topology.staying},
        )

    def take_up(self, kept: KeyBackup) -> None:
        """Stores the keys and identities of a world that is restored here."""
        for name, key in kept.keys.items():
            for number, signer in key.signers.items():
                self._write(self.folder / "keys" / name / f"g{number}.pem", signer.pem())
            ended = {
                str(entry.generation): entry.public_key.hex()
                for entry in key.ring.generations
                if entry.generation not in key.signers
            }
            asked = {str(number): asked for number, asked in key.ring.asked.items()}
            known = {"asked": asked, "ended": ended, "active_key_id": key.ring.active_key_id}
            self._write_json(self.folder / "keys" / name / "ring.json", self._notes(name) | known)
        for node_id, identity in kept.identities.items():
            self._write(self.folder / "keys" / "identities" / f"{node_id}.copy", identity.pem())

    def lost_key(self, key: str, generation: int) -> Path:
        """Returns where a key was that is gone: the newest that was made here, or that of a generation."""
        made = [int(number) for number in self._notes(key)["asked"]]
        folder = self.folder / "keys" / key
        newest = folder / f"g{max(made, default=generation)}.pem"
        return folder / f"g{generation}.pem" if newest.exists() else newest

    def ring(self, key: str) -> KeyRing:
        """Returns the generations of a MembershipKey: the keys that there are, and what was stored about them.

        What was stored may be lost: the newest key then counts as the active one, and waits begin again.
        """
        noted = self._notes(key)
        public_keys = {int(number): bytes.fromhex(text) for number, text in noted["ended"].items()}
        public_keys |= {number: signer.public_key for number, signer in self.signers(key).items()}
        ring = KeyRing(
            generations=tuple(key_entry(public_key, number) for number, public_key in sorted(public_keys.items())),
            asked={number: int(noted["asked"].get(str(number), number)) for number in sorted(public_keys)},
            progress=RotationProgress(**noted["progress"]),
        )
        active = ring.by_id(noted["active_key_id"]) or ring.newest
        return ring if active is None else dataclasses.replace(ring, active_key_id=active.key_id)

    def save_rotation(self, key: str, progress: RotationProgress, active_key_id: str) -> None:
        """Stores how far a rotation is, and which generation signs, beside the keys themselves."""
        asked = {str(number): asked for number, asked in self.ring(key).asked.items()}
        known = {"asked": asked, "active_key_id": active_key_id, "progress": dataclasses.asdict(progress)}
        self._write_json(self.folder / "keys" / key / "ring.json", self._notes(key) | known)

    def _notes(self, key: str) -> dict[str, Any]:
        """Returns what ``ring.json`` notes about a key; empty where it is lost, or cannot be used."""

        def read(text: bytes) -> dict[str, Any]:
            found: dict[str, Any] = {"asked": {}, "ended": {}, "active_key_id": "", "progress": {}} | json.loads(text)
            progress = {name: value for name, value in found["progress"].items() if name in _PROGRESS}
            _ = [(int(number), int(asked)) for number, asked in found["asked"].items()]
            _ = [(int(number), key_id_of(bytes.fromhex(public_key))) for number, public_key in found["ended"].items()]
            return found | {"progress": progress}

        return self._read(self.folder / "keys" / key / "ring.json", read) or read(b"{}")

    # Nodes

    def node_configs(self) -> list[NodeConfig]:
        """Returns the configurations of all nodes that have a folder, in the order of their ids."""
        folders = sorted((self.folder / "nodes").glob("*/config.json"))
        configs = [self.node_config(path.parent.name) for path in folders]
        return [config for config in configs if config is not None]

    def node_config(self, node_id: str) -> NodeConfig | None:
        """Returns the configuration of a node as last written."""

        def read(text: bytes) -> NodeConfig:
            # Settings that another version knows are written again from the manifests anyway.
            stored = json.loads(text)
            return NodeConfig.from_dict({name: value for name, value in stored.items() if name in _SETTINGS})

        return self._read(self.node_folder(node_id) / "config.json", read)

    def save_node_configs(self, configs: Iterable[NodeConfig], elsewhere: Iterable[Mapping[str, Any]] = ()) -> None:
        """Writes the configurations of all nodes, and where each of them listens, and those of other parties."""
        peers = []
        for config in configs:
            self._write_json(self.node_folder(config.node_id) / "config.json", config.to_dict())
            peer_id = peer_id_of(self.identity(config.node_id).public_key)
            addresses = [f"127.0.0.1:{config.p2p_port}"]
            row = {"node_id": config.node_id, "peer_id": peer_id, "addresses": addresses, "roles": list(config.roles)}
            peers.append(row)
        self._write_json(self.peers_file, [*peers, *elsewhere])

    def save_entry_port(self, port: int) -> None:
        """Notes the port at which clients reach the world; ``last_port`` returns it."""
        self._write_json(self.folder / GATEWAY, {"port": port})

    def save_settings(self, settings: NodeSettings) -> None:
        """Writes what all nodes follow while they run, but for the height that the world has reached, and its keys."""
        lease, secrets_folder = str(self.folder / "reconcile.json"), str(self.secrets_folder)
        before = self._settings()
        here = dataclasses.replace(
            settings,
            reconcile_lease=lease,
            secrets_folder=secrets_folder,
            reached=before.reached,
            sealed=before.sealed,
            renewal=before.renewal,
        )
        self._write_json(self.settings_file, here.to_dict())

    def reached(self) -> int:
        """Returns a height that the world is known to have had; 0 before its first block."""
        return self._settings().reached

    def members_known_at(self) -> int:
        """Returns the height from which on nodes know who is a member: the next block may yet bring new validators."""
        settings = self._settings()
        return max(settings.reached, settings.renewal.height + 1 if settings.renewal.directory else 0)

    def save_reached(self, height: int) -> None:
        """Notes a height that the world is known to have had."""
        self._write_json(self.settings_file, dataclasses.replace(self._settings(), reached=height).to_dict())

    def sealed_keys(self) -> SealedKeys:
        """Returns the keys of the world as its bucket has them."""
        return self._settings().sealed

    def save_sealed_keys(self, sealed: SealedKeys) -> None:
        """Gives nodes the keys of the world for its bucket."""
        self._write_json(self.settings_file, dataclasses.replace(self._settings(), sealed=sealed).to_dict())

    def _settings(self) -> NodeSettings:
        known = self._read(self.settings_file, lambda data: NodeSettings.from_dict(json.loads(data)))
        return NodeSettings() if known is None else known

    def keep_secrets(self, given: Mapping[str, bytes], secrets: Collection[SecretEntry]) -> list[str]:
        """Stores these entries of Secrets, and nothing else; returns a sentence for each one that was never given.

        Nodes read them again whenever they use them.
        """
        needed = {item.file_name: item for item in secrets}
        for path in self.secrets_folder.glob("[!.]*"):
            if path.name not in needed:
                path.unlink(missing_ok=True)
        for name, data in given.items():
            self._write(self.secrets_folder / name, data)
        return self.missing_secrets(secrets)

    def missing_secrets(self, secrets: Iterable[SecretEntry]) -> list[str]:
        """Returns a sentence for each of these entries of Secrets that was never given."""
        return [
            f"there is no entry {item.key} of Secret {item.name} here, which the World names: give its manifest"
            " together with that of the World"
            for item in dict.fromkeys(secrets)
            if not (self.secrets_folder / item.file_name).exists()
        ]

    def identity(self, node_id: str) -> Ed25519Signer:
        """Returns the network identity of a node, made at the first call.

        There is a copy of it with the keys: a small world cannot decide about a node with another identity.
        """
        path, copy = self.node_folder(node_id) / "identity.pem", self.folder / "keys" / "identities" / f"{node_id}.copy"
        known = self._read(path, lambda data: self._parse(data, field=str(path)))
        if known is None:
            known = self._read(copy, lambda data: self._parse(data, field=str(copy))) or key_files.generate()
            self._write(path, known.pem())
        self._write(copy, known.pem())
        return known

    def write_key_folder(self, node_id: str, generations: Mapping[int, Ed25519Signer], active: str) -> None:
        """Makes a node's key folder hold these keys with this one active."""
        folder = self.node_folder(node_id) / "keys"
        folder.mkdir(parents=True, exist_ok=True, mode=0o700)
        wanted = {f"g{number}.pem": signer.pem() for number, signer in generations.items()}
        for name, data in wanted.items():
            self._write(folder / name, data)
        self._write(folder / "active", f"{active}\n".encode())
        for path in folder.glob("g*.pem"):
            if path.name not in wanted:
                path.unlink()

    def signs_with(self, node_id: str) -> str | None:
        """Returns the MembershipKey whose key a node signs with, as its folder says; None when that is not known."""
        try:
            active = (self.node_folder(node_id) / "keys" / "active").read_text().strip()
        except OSError:
            return None
        names = (path.name for path in sorted((self.folder / "keys").glob("*")))
        return next((name for name in names if any(one.key_id == active for one in self.signers(name).values())), None)

    def remove_node(self, node_id: str, *, data: bool) -> None:
        """Forgets a node that has left; its identity stays, and its data unless ``data`` says otherwise."""
        folder = self.node_folder(node_id)
        (folder / "config.json").unlink(missing_ok=True)
        if data:
            shutil.rmtree(folder / "data", ignore_errors=True)

    def _parse(self, data: bytes, **names: str) -> Ed25519Signer:
        """Returns the signer of a key file: each pass reads all of them many times, and they hardly ever change."""
        signer = self._parsed.get(data)
        if signer is None:
            signer = self._parsed[data] = Ed25519Signer.from_pem(data, **names)
        return signer

    def _read(self, path: Path, read: Callable[[bytes], _T]) -> _T | None:
        """Returns what is in a file that can be made again; one that cannot be used is put aside and counts as missing.

        Raises OSError for a disk that does not answer now, which says nothing about the file.
        """
        try:
            return read(path.read_bytes())
        except (FileNotFoundError, NotADirectoryError):
            return None
        except (PermissionError, IsADirectoryError, *_DAMAGE) as error:
            aside = path.with_name(f"{path.name}.unusable")
            log.warning("%s cannot be used (%s): it is put aside as %s, and made again", path, error, aside.name)
            if aside.is_dir():
                shutil.rmtree(aside)
            os.replace(path, aside)
            return None

    def _write(self, path: Path, data: bytes) -> None:
        try:
            write_file(path, data, within=self.folder)
        except OSError as error:
            raise system_refused(error, "a file of the world cannot be written", path=path) from error

    def _write_json(self, path: Path, value: Any) -> None:
        self._write(path, (json.dumps(value, indent=2, sort_keys=True) + "\n").encode())


_DELETED = ".deleted"
_MADE_HERE = re.compile(
    r"keys|nodes|revocations|secrets|unsigned|\.(world\.json|links)\..+|\.?share\.(json|([\d.]+\.)?pem)(\.[0-9a-f]+)?"
    r"|\.?(genesis\.cbor|(next-)?directory\.cbor|renewal\.cbor|supervisor\.(json|log|out)"
    r"|(lease|reconcile|peers|settings|gateway|time)\.json)"
    r"(\.(unusable|[0-9a-f]+))?"
)
"""What a supervisor makes in the folder; a copy beside it, such as ``keys-old``, is a person's."""
_OWN_NAMES = re.compile(rf"{_MADE_HERE.pattern}|{re.escape(_DELETED)}|lock")
_SETTINGS = frozenset(field.name for field in dataclasses.fields(NodeConfig))
_DAMAGE = (ValueError, KeyError, TypeError, AttributeError, AgentWorldError)
"""What is raised where a file holds something else than it should."""
_PROGRESS = frozenset(field.name for field in dataclasses.fields(RotationProgress))


def _damaged(path: Path, error: Exception, remedy: str) -> InvalidField:
    return InvalidField(f"is damaged: {error}", field=str(path), remedy=remedy)


def last_port(folder: Path, world: str) -> int | None:
    """Returns the port at which clients reach a world, or did when it ran last; None before that."""
    configs = sorted(
        (folder / "nodes").glob("*/config.json"), key=lambda path: path.parent.name != f"{world}-gateway-0"
    )
    # A world that only earlier releases ran has no note: there the first gateway had it, or the first node.
    for path, field in ((folder / GATEWAY, "port"), *((path, "http_port") for path in configs[:1])):
        with contextlib.suppress(OSError, ValueError, LookupError, TypeError):
            return int(json.loads(path.read_text())[field])
    return None
