"""The local stand-in for the Secrets that hold a world's certificate and tokens.

Each entry is the file ``secrets/<Secret>_<key>`` in the world directory, like the entries that alert sinks need. The
user applies a Secret's manifest, or edits the file. An empty file stands for an entry that the Secret does not have.

A certificate and its private key change together, and so do a token and its previous value. The reader and the writer
therefore lock the world directory.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Mapping, Sequence

from agentworld_control.access_tokens import SecretData, previous_entry
from agentworld_core.access import MAX_PEM_CHARACTERS
from agentworld_core.errors import AgentWorldError
from agentworld_core.manifests.delivery_spec import SecretEntry
from agentworld_core.manifests.resources import World, parse_manifest
from agentworld_core.manifests.world_spec import WorldSpec
from agentworld_supervisor.world_dir import WorldDir
from agentworld_util.file_locks import locked_directory

log = logging.getLogger(__name__)


def access_entries(spec: WorldSpec) -> list[SecretEntry]:
    """Return the entries of the user's Secrets from which a World's certificate and tokens are read."""
    tls, access = spec.gateway.tls, spec.gateway.access
    secret = tls.secret_ref if tls else None
    entries = [SecretEntry(name=secret.name, key=key) for key in ("tls.crt", "tls.key")] if secret else []
    for token in access.tokens:
        if token.secret_ref is not None:
            entries += [token.secret_ref, previous_entry(token.secret_ref)]
    return entries


def save_access_secrets(world_dir: WorldDir, spec: WorldSpec, contents: Mapping[str, bytes]) -> None:
    """Store those of ``contents``, by file name, that are entries of a World's certificate and tokens."""
    with locked_directory(world_dir.folder):
        world_dir.claim_secrets([*spec.node_entries, *access_entries(spec)])
        for entry in access_entries(spec):
            if entry.file_name in contents:
                world_dir.write(world_dir.secrets_folder / entry.file_name, contents[entry.file_name])


def claim_stored_secrets(world_dir: WorldDir) -> None:
    """Record the entries that the stored manifests refer to as the world's own, which earlier releases did not do."""
    try:
        stored: Sequence[object] = world_dir.manifests()  # a damaged file can hold anything
        resources = [parse_manifest(item) for item in stored if isinstance(item, dict) and item.get("kind") == "World"]
    except AgentWorldError as error:
        log.debug("keeping the stored secrets, because the stored manifests are unreadable: %s", error)
        return
    for resource in resources:
        if isinstance(resource, World):
            save_access_secrets(world_dir, resource.spec, {})


def read_access_secrets(world_dir: WorldDir, spec: WorldSpec) -> dict[str, SecretData]:
    """Return the stored entries of a World's certificate and tokens, by the name of their Secret."""
    secrets: dict[str, dict[str, bytes]] = {}
    with locked_directory(world_dir.folder):
        for entry in access_entries(spec):
            # An unreadable entry is reported as missing. Raising would keep the other tokens from being revoked.
            with contextlib.suppress(OSError), (world_dir.secrets_folder / entry.file_name).open("rb") as file:
                content = file.read(MAX_PEM_CHARACTERS + 1)
                secrets.setdefault(entry.name, {}).update({entry.key: content} if content else {})
    return dict(secrets)
