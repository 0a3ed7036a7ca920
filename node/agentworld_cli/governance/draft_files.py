"""Storage of drafts in files, and the instructions printed afterwards.

A draft is a governance document (a genesis, a membership directory or a revocation) that is collecting signatures.
"""

from __future__ import annotations

import contextlib
import shlex
from pathlib import Path

from agentworld_cli.app import Answer
from agentworld_cli.governance.agent_keys import AGENT_KEY_ADVICE
from agentworld_cli.governance.signing_prompt import print_risks
from agentworld_cli.local_worlds import local_worlds, print_note
from agentworld_cli.output import console, print_pairs
from agentworld_core.errors import InvalidField
from agentworld_core.ledger.genesis import genesis_hash
from agentworld_core.membership.directory import trusted_key_ids
from agentworld_core.membership.drafts import Draft, read_draft, same_document
from agentworld_core.messages import Directory, Genesis, Revocation
from agentworld_node.storage.filesystem import LOCAL_FILES, unused_path
from agentworld_supervisor.world_dir import UNSIGNED_DIR
from agentworld_util.file_locks import locked_directory
from agentworld_util.files import write_atomically

SAME_GENESIS_NOTE = "All parties must use exactly this genesis. A copy completed by other parties has a different hash."


def write_draft(path: Path, draft: Draft) -> Draft:
    """Write a governance document that is collecting signatures to a file, and return the file's draft.

    If the file already has a fully signed copy of the same genesis, that copy is kept and returned. Other signers may
    have completed it while this user was deciding whether to sign, and parties may already be using its hash.
    """
    try:
        path.parent.mkdir(mode=0o700, exist_ok=True)
        # The supervisor also writes to a world's directory of unsigned documents, so we take its lock there.
        is_in_world = path.absolute().parent.name == UNSIGNED_DIR
        with locked_directory(path.parent) if is_in_world else contextlib.nullcontext():
            stored = _stored_draft(path) if isinstance(draft.document, Genesis) else None
            if stored is not None and stored.is_final and same_document(stored, draft):
                return stored
            write_atomically(path, draft.encode(), mode=0o600)
    except OSError as error:
        raise InvalidField(f"cannot be written: {error.strerror}", field=str(path)) from error
    return draft


def _stored_draft(path: Path) -> Draft | None:
    """Return the draft in a file, or None if the file is missing or does not contain one."""
    try:
        return read_draft(path.read_bytes(), file=str(path))
    except FileNotFoundError, InvalidField:
        return None


def write_prepared_draft(draft: Draft, out: Path | None) -> Answer:
    """Write a new draft to ``out`` (default: a name derived from the draft), and return the command's result."""
    path = out or Path(draft.file_name)
    kept = _keep_signatures(path, draft)
    write_draft(path, draft)
    if kept is not None and out is None:  # the user has not named the file, and may not know that it existed
        print_note(f"{path} had signatures, so its former content is kept in {kept}")
    return draft_answer(draft, path, "prepared")


def _keep_signatures(path: Path, new_draft: Draft) -> Path | None:
    """Copy a signed draft that is about to be replaced, and return the copy. Its signers may be other people."""
    try:
        stored = _stored_draft(path) if path.is_file() else None
        if stored is None or not stored.signer_key_ids or (stored.is_final and same_document(stored, new_draft)):
            return None
        kept = unused_path(LOCAL_FILES, path, "former")
        write_atomically(kept, path.read_bytes(), mode=0o600)
    except OSError as error:
        raise InvalidField(f"cannot be written: {error.strerror}", field=str(path)) from error
    return kept


def draft_answer(draft: Draft, path: Path, state: str, exit_code: int = 0) -> Answer:
    """Return a command result that describes a draft, its missing signatures and the next step.

    ``state`` is the step that has just happened: prepared, signed, merged, waiting, offered or submitted.
    """
    missing = draft.missing()
    next_step = "" if state == "submitted" else _describe_next_step(draft, path, state)
    summary = {"state": state, "document": draft.title, "file": str(path), "missing": missing}
    if isinstance(draft.document, Genesis) and draft.is_final:
        summary["genesis_hash"] = genesis_hash(draft.document)
        if draft.is_shared:
            next_step += f"\n{SAME_GENESIS_NOTE}"

    if _revokes_unknown_key(draft):  # signing works offline, where nothing tells whether this is an agent's key
        summary["warning"] = AGENT_KEY_ADVICE

    def print_text() -> None:
        print_pairs("Governance", [item for item in summary.items() if item[0] not in ("missing", "warning")])
        if state == "prepared":
            _print_warnings(draft)
        if "warning" in summary:
            console.print(summary["warning"])
        console.print(next_step)

    return Answer(summary, print_text, exit_code=exit_code)


def _describe_next_step(draft: Draft, path: Path, state: str) -> str:
    """Return the instructions for the next step with a draft that has not been submitted yet."""
    missing, file = draft.missing(), shlex.quote(str(path))
    is_in_world_dir = path.absolute().parent in [unsigned_dir(world.folder) for world in local_worlds()]
    if missing and draft.is_shared and not isinstance(draft.document, Genesis):
        next_command = f"next: agentworld governance {'sign' if state == 'prepared' else 'submit'} {file}"
        gossip_note = (
            "as long as the world has a quorum, the nodes forward the document to all parties."
            " Each party's status shows how to sign it"
        )
        advice = gossip_note if state == "offered" or is_in_world_dir else next_command
        return f"missing signatures: {missing}\n{advice}"
    if missing:
        return f"missing signatures: {missing}\nnext: agentworld governance sign {file} --key KEY"
    if is_in_world_dir:
        return "the document has enough signatures; the world picks it up automatically"
    if state == "merged":  # A genesis cannot be submitted to a node.
        return "the document has enough signatures\nnext: copy it back to where the world stores it"
    return f"the document has enough signatures\nnext: agentworld governance submit {file}"


def unsigned_dir(world_dir: Path) -> Path:
    """Return the directory in which a local world stores the drafts that are waiting for signatures."""
    return world_dir.absolute() / UNSIGNED_DIR


def _revokes_unknown_key(draft: Draft) -> bool:
    """Return whether a draft revokes a key that the membership directory in its file does not list."""
    if not isinstance(draft.document, Revocation):
        return False
    return draft.current is None or draft.document.key_id not in trusted_key_ids(draft.current)


def _print_warnings(draft: Draft) -> None:
    """Print the risks of a proposed membership directory, or warn if a revocation names an unknown (mistyped) key."""
    if isinstance(draft.document, Directory):
        print_risks(draft.document)
    if _revokes_unknown_key(draft):
        console.print("The world has no trusted key with this ID. Run `agentworld keys list` to see the trusted keys.")
