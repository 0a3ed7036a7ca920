"""Keep the access policy, the generated tokens and the generated CA in a world directory up to date with the World.

The decisions are in ``agentworld_control.access``, which the operator uses too. The entries of all generated tokens are
in one file, so that a step of a rotation is atomic. ``tokens/<name>`` is a copy of the current value for the user.
"""

from __future__ import annotations

import json
import logging
import os
import secrets
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path
from typing import Any

from agentworld_client.access.own_worlds import CA_FILE
from agentworld_client.nodes.status import NodeStatus
from agentworld_control.access import AccessInputs, AccessPlan, Revisions, plan_access
from agentworld_control.access_certificate import CertificateInputs
from agentworld_control.access_status import access_status
from agentworld_control.access_tokens import TOKEN_KEY, SecretData, token_secret_name
from agentworld_control.tickets import TicketKey
from agentworld_control.token_revocations import update_revocations
from agentworld_core.access import AccessPolicy
from agentworld_core.errors import NotAvailable
from agentworld_core.manifests.delivery_spec import SecretEntry
from agentworld_core.manifests.resources import World
from agentworld_core.token_revocations import NO_REVOCATIONS
from agentworld_node.storage.filesystem import LOCAL_FILES, unused_path
from agentworld_supervisor import layout
from agentworld_supervisor.access_secrets import read_access_secrets
from agentworld_supervisor.endpoints import ACCESS_DIR, INTERNAL_KEY_FILE, read_internal_key, read_policy
from agentworld_supervisor.world_dir import WorldDir
from agentworld_util.ca_bundle import read_ca_bundle
from agentworld_util.os_errors import system_refused
from agentworld_util.own_files import delete_own, list_own

log = logging.getLogger(__name__)

TICKET_KEY_FILE = f"{ACCESS_DIR}/ticket-key"
REVOCATIONS_FILE = f"{ACCESS_DIR}/revocations.json"


def read_ticket_key(folder: Path) -> TicketKey | None:
    """Return the ticket key in a world directory, or None if it is missing or damaged."""
    try:
        return TicketKey.parse((folder / TICKET_KEY_FILE).read_bytes())
    except FileNotFoundError:
        return None


def read_revocations(folder: Path) -> bytes:
    """Return the stored revocations of player tokens in a world directory, which are empty if there are none."""
    try:
        return (folder / REVOCATIONS_FILE).read_bytes()
    except FileNotFoundError:
        return b""


def claim_access_files(folder: Path) -> None:
    """Move the user's files out of the way, if a world directory has no access policy yet.

    They would otherwise be overwritten, or be taken for the world's keys.
    """
    if read_internal_key(folder) is not None or read_policy(folder) is not None:
        return
    for path in (folder / ACCESS_DIR, folder / "tokens"):
        if path.is_symlink() or not path.is_dir():  # another world may use the target of a link
            _set_aside(path)
    for path in list_own(folder / ACCESS_DIR, layout.POLICY_FILES):
        _set_aside(path)


def delete_credentials(folder: Path) -> None:
    """Delete all generated tokens and keys of a stopped world, so that it gets new ones. Revocations are kept."""
    pattern = f"(?!{REVOCATIONS_FILE}){layout.own_files(folder)}"
    try:
        for name in ("tokens", ACCESS_DIR):
            delete_own(folder / name, pattern, prefix=f"{name}/")
    except OSError as error:
        raise system_refused(error, "failed to delete the tokens and keys", path=folder) from error


def _set_aside(path: Path) -> None:
    """Rename a file of the user, if there is one at a path that the world needs."""
    if not os.path.lexists(path):
        return
    try:
        target = path.rename(unused_path(LOCAL_FILES, path, "kept"))
    except OSError as error:
        raise system_refused(error, "failed to rename a file whose name the world needs", path=path) from error
    log.warning("renamed %s to %s, because the world needs that name", path, target.name)


class AccessStore:
    """Plans a local world's access policy, and writes it to the file that the nodes reload."""

    def __init__(self, world_dir: WorldDir):
        self._world_dir = world_dir
        self._generated_file = world_dir.folder / layout.GENERATED_TOKENS_FILE
        self._tokens_folder = world_dir.folder / "tokens"
        self._authority_file = world_dir.folder / layout.AUTHORITY_FILE
        self._ca_file = world_dir.folder / CA_FILE
        self._internal_key = ""
        self._last: tuple[AccessInputs, AccessPlan] | None = None

    def update(
        self,
        world: World,
        revisions: Revisions,
        *,
        now_ms: int,
        statuses: Iterable[NodeStatus] = (),
        revoke: Collection[str] = (),
    ) -> AccessPlan:
        """Write the policy and the generated tokens that the World and its Secrets call for, and return the plan.

        The player tokens of the agents in ``revoke`` are revoked, as are those of the bans in ``statuses``.
        """
        previous = self._world_dir.read(self._world_dir.access_file, _parse_policy)
        stored = read_revocations(self._world_dir.folder)
        revocations = update_revocations(stored, previous, agent_ids=revoke, statuses=statuses, now_ms=now_ms)
        if revocations != NO_REVOCATIONS:
            self._world_dir.write(self._world_dir.folder / REVOCATIONS_FILE, revocations.encode())
        generated = self._world_dir.read(self._generated_file, _parse_generated) or {}
        referenced = {token_secret_name(world.name, name): data for name, data in generated.items()}
        inputs = AccessInputs(
            world_name=world.name,
            spec=world.spec,
            internal_key=self._ensure_internal_key(),
            referenced=referenced | read_access_secrets(self._world_dir, world.spec),
            generated=generated,
            previous=previous,
            revocations=revocations,
            revisions=revisions,
            ticket_key=self._update_ticket_key(world),
            ca_bundle=self._read_ca_bundle(world),
            certificate=CertificateInputs(
                authority=self._read_authority(), bundle=self._world_dir.read(self._ca_file, bytes) or b""
            ),
        )
        plan = self._plan(inputs, now_ms=now_ms)
        for name in plan.deletes:
            (self._tokens_folder / name).unlink(missing_ok=True)
        for name in plan.writes.keys() - generated.keys():
            _set_aside(self._tokens_folder / name)
        generated = {name: data for name, data in {**generated, **plan.writes}.items() if name not in plan.deletes}
        self._world_dir.write(self._generated_file, _encode_generated(generated))
        has_authority = self._authority_file.exists()
        if plan.tls.authority:
            if not has_authority:
                _set_aside(self._ca_file)
            self._world_dir.write(self._authority_file, _encode_generated({"ca": plan.tls.authority}))
            self._world_dir.write(self._ca_file, plan.tls.bundle)
        self._world_dir.write(self._world_dir.access_file, plan.policy.to_json().encode())
        if has_authority and not plan.tls.authority:
            self._ca_file.unlink(missing_ok=True)
            self._authority_file.unlink()
        self._save_token_files(generated)
        return plan

    def describe(self, world: World, plan: AccessPlan) -> dict[str, Any]:
        """Return a World's ``status.access``, with the path of each token's ``file`` and of a generated ``caFile``."""
        status = access_status(world.spec, plan)
        for row, token in zip(status.get("tokens", ()), plan.tokens, strict=True):
            row["file"] = str(self._token_file(token.spec.name, token.spec.secret_ref))
        if status.get("certificate", {}).pop("caConfigMapName", None):
            status["certificate"]["caFile"] = str(self._ca_file)
        return status

    def _read_authority(self) -> SecretData:
        return (self._world_dir.read(self._authority_file, _parse_generated) or {}).get("ca", {})

    def _token_file(self, name: str, reference: SecretEntry | None) -> Path:
        return self._tokens_folder / name if reference is None else self._world_dir.secrets_folder / reference.file_name

    def _plan(self, inputs: AccessInputs, *, now_ms: int) -> AccessPlan:
        """Plan the policy, or reuse the last plan if it still holds, because checking an RSA key is slow."""
        if self._last is not None:
            last_inputs, last_plan = self._last
            is_due = last_plan.due_ms is not None and now_ms >= last_plan.due_ms
            if inputs == last_inputs and not is_due and not last_plan.writes:
                return last_plan
        self._last = inputs, plan_access(inputs, now_ms=now_ms, random_bytes=secrets.token_bytes)
        return self._last[1]

    def _ensure_internal_key(self) -> str:
        """Return the internal key. A lost file is rewritten with the key that the running nodes have."""
        stored = read_internal_key(self._world_dir.folder)
        self._internal_key = stored.secret if stored else self._internal_key or secrets.token_hex(32)
        self._world_dir.write(self._world_dir.folder / INTERNAL_KEY_FILE, f"{self._internal_key}\n".encode())
        return self._internal_key

    def revoke_tickets(self) -> None:
        """Delete the ticket key. The next update generates another one if the World accepts player tokens."""
        (self._world_dir.folder / TICKET_KEY_FILE).unlink(missing_ok=True)

    def _update_ticket_key(self, world: World) -> str:
        """Create or delete the ticket key as the World requires. Return its public half, or an empty string."""
        if world.spec.gateway.players is None:
            self.revoke_tickets()
            return ""
        key = read_ticket_key(self._world_dir.folder) or TicketKey.generate()
        self._world_dir.write(self._world_dir.folder / TICKET_KEY_FILE, f"{key.secret}\n".encode())
        return key.public_key

    def _read_ca_bundle(self, world: World) -> str:
        if not world.spec.gateway.issuer_urls or world.spec.trust.entry is None:
            return ""
        try:
            return read_ca_bundle(self._world_dir.secrets_folder)
        except NotAvailable as error:
            # Raising would keep tokens from being revoked. The nodes report that they do not trust the issuer.
            log.debug("leaving the CA bundle out of the access policy: %s", error)
            return ""

    def _save_token_files(self, generated: Mapping[str, SecretData]) -> None:
        for name, data in generated.items():
            self._world_dir.write(self._tokens_folder / name, data.get(TOKEN_KEY, b"") + b"\n")


def _parse_policy(data: bytes) -> AccessPolicy:
    return AccessPolicy.from_dict(json.loads(data))


def _parse_generated(data: bytes) -> dict[str, SecretData]:
    stored = json.loads(data)
    return {name: {key: value.encode() for key, value in entries.items()} for name, entries in stored.items()}


def _encode_generated(generated: Mapping[str, SecretData]) -> bytes:
    document = {name: {key: value.decode() for key, value in data.items()} for name, data in generated.items()}
    return json.dumps(document, indent=2, sort_keys=True).encode()
