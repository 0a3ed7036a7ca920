"""The prompt that the user reads before signing a governance document.

A document file can be edited by anyone, so the prompt presents only two kinds of information as fact: the content that
the signature covers, and the content of the signer's own membership directory. A proposed directory contains the hash
of its predecessor, so its signature also covers the predecessor in the file. The signature of a revocation does not.
"""

from __future__ import annotations

import dataclasses
import sys
from collections.abc import Collection

import typer

from agentworld_cli.app import FAILED
from agentworld_cli.formats import Output
from agentworld_cli.governance.directory_diff import diff_directories, difference_rows
from agentworld_cli.local_worlds import local_worlds
from agentworld_cli.output import console, errors, print_rows, roles_text, value_text
from agentworld_core.errors import InvalidField
from agentworld_core.hashing import content_id
from agentworld_core.ledger.fork_state import embedded_state
from agentworld_core.ledger.genesis import genesis_hash
from agentworld_core.membership.directory import trusted_key_ids
from agentworld_core.membership.drafts import Draft
from agentworld_core.membership.parties import address_scope_warnings, key_names, risk_warnings
from agentworld_core.messages import Directory, Genesis, Revocation, manifest_of, split_modules
from agentworld_core.terminal import printable
from agentworld_supervisor.world_dir import WorldDir


def own_directory(world_id: str, signer_key_ids: Collection[str] = ()) -> Directory | None:
    """Return the newest membership directory that this machine has stored for a world, or None.

    Two local worlds can have the same ID. If ``signer_key_ids`` is given, we therefore consider only worlds that have
    one of them as a governance key. If the remaining worlds still differ in their genesis, the result is None.
    """
    directories: list[Directory] = []
    genesis_hashes: set[str] = set()
    for world in local_worlds():
        world_files = WorldDir(world.folder)
        try:
            genesis = world_files.genesis()
        except InvalidField as error:
            # Damaged files of an unrelated world must not prevent signing.
            errors.print(f"warning: {error}")
            continue
        if genesis is None or genesis.world_id != world_id:
            continue
        directory = world_files.last_directory() or genesis.directory
        if not signer_key_ids or any(key.key_id in signer_key_ids for key in directory.governance):
            directories.append(directory)
            genesis_hashes.add(genesis_hash(genesis))
    return max(directories, key=lambda directory: directory.epoch) if len(genesis_hashes) == 1 else None


def with_own_names(draft: Draft, own: Directory | None) -> Draft:
    """Return a draft revocation with its keys labeled from ``own``, the signer's stored membership directory.

    The names in the draft's file could be forged, because the signature of a revocation does not cover them. Other
    kinds of draft are returned unchanged, because their signature does.
    """
    if own is None or not isinstance(draft.document, Revocation):
        return draft
    validator_keys = {key.key_id: member.member_id for member in own.members for key in member.keys}
    return dataclasses.replace(draft, names=validator_keys | key_names(own))


def confirm(draft: Draft, output: Output, own: Directory | None) -> None:
    """Show a draft, and on a terminal ask whether to sign it, exiting if the user declines. JSON output skips both."""
    if output is Output.json:
        return
    _print(f"You are asked to sign {draft.title}.")
    document = draft.document
    if not isinstance(document, Genesis):
        _print("The reason in parentheses is the proposer's own text, and has no effect.")
    if isinstance(document, Revocation):
        _describe_revocation(draft, document, own)
    elif isinstance(document, Directory):
        _print_changes(_directory_rows(draft.current, document))
        print_risks(document)
    else:
        _print_changes([*_directory_rows(None, document.directory), *_genesis_rows(document)])
        signers = [draft.names.get(key_id) or draft.name_of(key_id) for key_id in draft.signer_key_ids]
        _print(f"Only a signature proves that a party agrees. Valid signatures so far: {', '.join(signers) or 'none'}.")
        print_risks(document.directory)
    if sys.stdin.isatty() and not typer.confirm("Sign it?"):
        raise typer.Exit(FAILED)


def print_risks(directory: Directory) -> None:
    """Print a warning for each availability or safety risk of a membership directory.

    Examples are a party whose absence would halt the world, and an address that other members cannot dial.
    """
    for risk in (*risk_warnings(directory), *address_scope_warnings(directory)):
        _print(f"warning: if this takes effect, {risk}")


def describe_genesis_content(genesis: Genesis) -> list[tuple[str, str]]:
    """Return the initial state and the modules of a genesis, each as a label and a description."""
    content = []
    if (state := embedded_state(genesis)) is not None:
        origin = f"{state.world_id} at height {state.height}"
        content.append(("state", f"root {state.state_root}, claimed to be the state of {origin} (unverified)"))
    for module in split_modules(genesis.modules)[0]:
        manifest = manifest_of(module, "module")
        description = f"version {value_text(manifest['version'])}, code hash {content_id(module.code)}"
        content.append((f"module {value_text(manifest['module_id'])}", description))
    return content


def _describe_revocation(draft: Draft, revocation: Revocation, own: Directory | None) -> None:
    """Print the effect of a revocation and the owner of the key, or warn that the owner cannot be verified."""
    key_id = revocation.key_id
    _print("Once the key is revoked, it no longer counts as a validator or governance key. This cannot be undone.")
    if own is not None and key_id in trusted_key_ids(own):
        purpose = "a governance key" if any(key.key_id == key_id for key in own.governance) else "a validator key"
        owner, claimed = draft.names.get(key_id), draft.claimed_names.get(key_id)
        of_owner = f" of {owner}" if owner else ""
        _print(f"Your own membership directory (epoch {own.epoch}) lists it as {purpose}{of_owner}.")
        # A party's name is also a correct label for a key of its validator "<party>-<number>".
        if owner and claimed and claimed not in (owner, owner.rpartition("-")[0]):
            _print(f'warning: the file attributes this key to "{claimed}". Ask the sender before you sign.')
        return
    cause = "has no copy of the world's membership directory"
    if own is not None:
        cause = f"has epoch {own.epoch} of the membership directory, which does not list the key"
    _print(f"warning: this machine cannot verify whose key this is: it {cause}.")
    _print("Look up the key ID by running `agentworld keys list` against a node that you trust.")
    if draft.current is not None and key_id not in trusted_key_ids(draft.current):
        _print("According to the file (unverified), the world has no trusted key with this ID.")


def _directory_rows(before: Directory | None, after: Directory) -> list[list[str | None]]:
    """Return a row for each difference between two directories, including fields that ``directory diff`` omits."""
    rows = difference_rows(diff_directories(before, after))
    if before is None:
        return rows
    roles_before = {member.member_id: member.roles for member in before.members}
    for member in after.members:
        old_roles = roles_before.get(member.member_id, member.roles)
        old_text, new_text = roles_text(old_roles) or "none", roles_text(member.roles) or "none"
        if old_text != new_text:
            rows.append([f"member {member.member_id}, roles", old_text, new_text])
    if before.activation_delay != after.activation_delay:
        rows.append(["activation delay", f"{before.activation_delay} blocks", f"{after.activation_delay} blocks"])
    return rows


def _genesis_rows(genesis: Genesis) -> list[list[str | None]]:
    parameters = [(f"parameter {name}", str(value)) for name, value in dataclasses.asdict(genesis.parameters).items()]
    return [[label, None, value] for label, value in (*parameters, *describe_genesis_content(genesis))]


def _print_changes(rows: list[list[str | None]]) -> None:
    escaped = [[cell and printable(cell) for cell in row] for row in rows]
    print_rows(["Property", "Current", "Proposed"], escaped, empty="the document changes nothing")


def _print(line: str) -> None:
    console.print(printable(line))
