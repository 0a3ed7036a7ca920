"""The ``agentworld governance`` commands, which prepare, sign and submit governance documents.

A membership directory or a revocation may need the signatures of several key holders. It is passed around as a file,
and signing works offline.
"""

from __future__ import annotations

import dataclasses
import functools
import shlex
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, cast

import typer

from agentworld_cli.app import FAILED, Answer, command, command_group
from agentworld_cli.formats import Output
from agentworld_cli.governance.agent_keys import check_not_agent_key, is_public_key, parse_public_key
from agentworld_cli.governance.card_files import load_card
from agentworld_cli.governance.draft_files import draft_answer, unsigned_dir, write_draft, write_prepared_draft
from agentworld_cli.governance.keys import latest_directory
from agentworld_cli.governance.signing_prompt import confirm, own_directory, with_own_names
from agentworld_cli.local_worlds import local_worlds, world_dir_for_gateway
from agentworld_cli.options import DEFAULT_GATEWAY, CardArgument, Gateway, OutputOption, Threshold
from agentworld_client import keys as key_files
from agentworld_client.gateway import GatewayClient
from agentworld_core.errors import InvalidField
from agentworld_core.ids import check_key_id
from agentworld_core.ledger.genesis import genesis_hash
from agentworld_core.membership.directory import DirectoryChanges, check_proposal, is_shared, key_entry, next_directory
from agentworld_core.membership.drafts import DRAFT_LIFETIME_MS, Draft, read_draft, same_document
from agentworld_core.membership.parties import (
    check_party_limits,
    key_names,
    majority,
    members_by_party,
    removal_changes,
)
from agentworld_core.messages import Directory, Genesis, Revocation
from agentworld_core.signing import Ed25519Signer, key_id_of
from agentworld_supervisor.world_dir import WorldDir
from agentworld_util.clock import unix_ms
from agentworld_util.input_files import decode_argument, read_file

governance_app = command_group(
    "governance", "Prepare, sign and submit membership changes and key revocations. Signing works offline."
)
prepare_app = command_group(
    "prepare", "Create a document for the governance key holders to sign.", within=governance_app
)

Files = Annotated[
    list[Path], typer.Argument(metavar="FILE…", help="A governance document, or several copies of the same document.")
]
Out = Annotated[
    Path | None, typer.Option("--out", help="The file to write. Default: a name derived from the document.")
]
Reason = Annotated[str, typer.Option("--reason", "-r", help="The reason, which is stored in the document.")]


@command(prepare_app)
async def revoke(
    key_id: Annotated[str, typer.Argument(metavar="KEY_ID", help="The ID of the key to revoke permanently.")],
    *,
    reason: Reason = "unspecified",
    out: Out = None,
    gateway: Gateway = DEFAULT_GATEWAY,
) -> Answer:
    """Prepare the revocation of a validator's key or a governance key, as a file to be signed.

    An agent's key is replaced instead, with an AgentKey resource or `agentworld proposal create`.

    Examples:
        agentworld governance prepare revoke KEY_ID --reason leaked --out revocation.cbor
    """
    if is_public_key(key_id):
        async with GatewayClient(gateway) as client:
            await check_not_agent_key(client, key_id_of(bytes.fromhex(key_id)), field="KEY_ID")
    check_key_id(key_id, field="KEY_ID")
    async with GatewayClient(gateway) as client:
        await check_not_agent_key(client, key_id, field="KEY_ID")
    latest = await latest_directory(gateway)
    statement = Revocation(
        world_id=latest.world_id,
        key_id=key_id,
        reason=decode_argument(reason, field="--reason"),
        revoked_at_ms=unix_ms(),
        requester_id="governance",
        signatures=(),
    )
    return write_prepared_draft(Draft(document=statement, current=latest, names=key_names(latest)), out)


@command(prepare_app)
async def directory(
    add: Annotated[
        list[str] | None,
        typer.Option(
            "--add-key", metavar="PUBLIC_KEY", help="A public key to add as a governance key. Can be repeated."
        ),
    ] = None,
    remove: Annotated[
        list[str] | None,
        typer.Option("--remove-key", metavar="KEY_ID", help="The ID of a governance key to remove. Can be repeated."),
    ] = None,
    threshold: Annotated[
        int | None, typer.Option("--threshold", min=1, help="Number of governance keys that must sign.")
    ] = None,
    *,
    reason: Reason = "change governance",
    out: Out = None,
    gateway: Gateway = DEFAULT_GATEWAY,
) -> Answer:
    """Prepare the next epoch of the membership directory, with different governance keys or a different threshold.

    If the world is run from manifests, edit the manifests instead. Otherwise the world reverts to the values in them.
    """
    latest, removed_ids = await latest_directory(gateway), remove or []
    for key_id in removed_ids:
        if key_id not in [key.key_id for key in latest.governance]:
            raise InvalidField(
                "is not a governance key", field="--remove-key", value=key_id, remedy="see `agentworld keys list`"
            )
    added = [key_entry(parse_public_key(text, field="--add-key"), 1) for text in add or ()]
    changes = DirectoryChanges(
        governance=[*(key for key in latest.governance if key.key_id not in removed_ids), *added],
        governance_threshold=threshold,
        reason=decode_argument(reason, field="--reason"),
    )
    return _prepare_directory(latest, changes, out)


@command(prepare_app)
async def admit(
    card: Annotated[str, CardArgument],
    *,
    replace: Annotated[
        bool, typer.Option("--replace", help="Replace the existing party of the same name, whose keys are lost.")
    ] = False,
    threshold: Threshold = None,
    out: Out = None,
    gateway: Gateway = DEFAULT_GATEWAY,
) -> Answer:
    """Prepare the next epoch of a shared world, with an additional party.

    The epoch becomes active when enough parties have signed it and the new party has joined and caught up.

    Examples:
        agentworld governance prepare admit eve.card
    """
    new_card, latest = load_card(card), await latest_directory(gateway)
    if not is_shared(latest):
        remedy = "create a shared world with `agentworld bootstrap`"
        raise InvalidField(
            "is not a shared world, so it cannot admit a party", field="world", value=latest.world_id, remedy=remedy
        )
    if (new_card.party in members_by_party(latest)) != replace:
        message = "is not a party of this world" if replace else "is already a party of this world"
        remedy = (
            "omit --replace"
            if replace
            else "ask for a card with a different name, or pass --replace to replace the party's keys"
        )
        raise InvalidField(message, field="CARD", value=new_card.party, remedy=remedy)
    remaining = removal_changes(latest, [new_card.party] if replace else [])
    changes = DirectoryChanges(
        members=[*(remaining.members or ()), *new_card.members],
        governance=[*(remaining.governance or ()), new_card.governance],
        reason=f"{'replace' if replace else 'admit'} {new_card.party}",
    )
    return _prepare_directory(latest, _with_threshold(latest, changes, threshold), out)


@command(prepare_app)
async def remove(
    name: Annotated[list[str], typer.Argument(metavar="NAME…", help="The name of a party or of a single validator.")],
    *,
    threshold: Threshold = None,
    out: Out = None,
    gateway: Gateway = DEFAULT_GATEWAY,
) -> Answer:
    """Prepare the next epoch of the membership directory, without a party or validator.

    To remove a validator that your own manifests define, edit the manifests instead.
    """
    latest = await latest_directory(gateway)
    changes = dataclasses.replace(removal_changes(latest, name), reason=f"remove {', '.join(name)}"[:256])
    return _prepare_directory(latest, _with_threshold(latest, changes, threshold), out)


def _with_threshold(latest: Directory, changes: DirectoryChanges, requested: int | None) -> DirectoryChanges:
    """Return ``changes`` with the number of required governance signatures (the threshold) filled in.

    The threshold is ``requested`` if that is set. Otherwise it is that of the ``latest`` membership directory, capped
    at the new number of keys. In a shared world, a threshold that was a majority instead becomes a majority of the new
    keys.
    """
    key_count, old_threshold = len(list(changes.governance or ())), latest.governance_threshold
    is_majority = is_shared(latest) and old_threshold == majority(len(latest.governance))
    default = majority(key_count) if is_majority else min(old_threshold, key_count)
    return dataclasses.replace(changes, governance_threshold=requested or default)


def _prepare_directory(latest: Directory, changes: DirectoryChanges, out: Path | None) -> Answer:
    """Build and validate the next membership directory, and write it to a file to be signed."""
    proposed = next_directory(latest, changes, now_ms=unix_ms())
    if is_shared(latest):
        proposed = dataclasses.replace(proposed, expires_at_ms=proposed.issued_at_ms + DRAFT_LIFETIME_MS)
        check_party_limits(proposed)
    check_proposal(latest, proposed)
    return write_prepared_draft(
        Draft(document=proposed, current=latest, names=key_names(proposed) | key_names(latest)), out
    )


@command(governance_app)
def sign(
    file: Files,
    *,
    key: Annotated[
        Path | None,
        typer.Option(
            "--key",
            "-k",
            metavar="FILE",
            help="Your private governance key file. Not needed for a party that runs on this machine.",
        ),
    ] = None,
    output: OutputOption = Output.table,
) -> Answer:
    """Show a governance document and add your signature to it. This works offline.

    If you give several copies, the signatures of all are merged into the first. A complete genesis is left unchanged,
    because another signature would change its hash.

    Examples:
        agentworld governance sign revocation.cbor --key governance.pem
    """
    draft = _read_merged(file)
    signers = [key_files.load(key)] if key else _find_local_signers(draft, file[0])
    trusted_directory = None
    if isinstance(draft.document, Revocation):
        trusted_directory = own_directory(draft.document.world_id, [signer.key_id for signer in signers])
    draft = with_own_names(draft, trusted_directory)
    if not draft.is_final:
        confirm(draft, output, trusted_directory)
    draft = write_draft(file[0], functools.reduce(Draft.signed, signers, draft))
    return draft_answer(draft, file[0], "signed")


def _find_local_signers(draft: Draft, file: Path) -> list[Ed25519Signer]:
    """Return the keys with which a party on this machine can sign a draft of a shared world.

    If ``file`` is in a party's own directory of unsigned documents, only that party is considered. Raises InvalidField
    unless exactly one party can sign.
    """
    world_dirs = [world.folder for world in local_worlds()] if draft.is_shared else []
    world_dirs = [
        world_dir for world_dir in world_dirs if unsigned_dir(world_dir) == file.absolute().parent
    ] or world_dirs
    signers_by_party = [
        [signer for signer in WorldDir(world_dir).all_signers() if draft.may_sign(signer.key_id)]
        for world_dir in world_dirs
    ]
    candidates = [signers for signers in signers_by_party if signers]
    if len(candidates) != 1:
        message = (
            "several parties on this machine can sign the document"
            if candidates
            else "no party on this machine can sign the document"
        )
        raise InvalidField(f"is required because {message}", field="--key", remedy="pass your governance key file")
    return candidates[0]


@command(governance_app)
async def submit(file: Files, *, gateway: Gateway = DEFAULT_GATEWAY) -> Answer:
    """Submit a governance document to its world.

    A directory or revocation with enough signatures is sent to a node. In a shared world, one that is partly signed is
    forwarded by the nodes to all parties. Any other document, including a genesis, is stored in the directory of the
    world on this machine; if the world runs elsewhere, the command exits with code 1.

    Examples:
        agentworld governance submit revocation.cbor
    """
    draft = _read_merged(file)
    if not draft.lacks() and not isinstance(draft.document, Genesis):
        async with GatewayClient(gateway) as client:
            if isinstance(draft.document, Directory):
                await client.publish_directory(draft.document)
            else:
                await check_not_agent_key(client, draft.document.key_id, field=str(file[0]))
                await client.publish_revocation(draft.document)
        return draft_answer(draft, file[0], "submitted")
    world_dir = world_dir_for_gateway(gateway)
    stored_file = file[0] if world_dir is None else unsigned_dir(world_dir) / draft.file_name
    if stored_file.exists() and stored_file not in file:
        draft = _read_merged([*file, stored_file])
    if isinstance(draft.document, Revocation):
        draft = with_own_names(draft, own_directory(draft.document.world_id))
    if draft.is_shared and not isinstance(draft.document, Genesis):
        if not draft.document.signatures:
            remedy = f"agentworld governance sign {shlex.quote(str(file[0]))}"
            raise InvalidField("has no signatures yet", field=str(file[0]), remedy=remedy)
        async with GatewayClient(gateway) as client:
            if isinstance(draft.document, Revocation):
                await check_not_agent_key(client, draft.document.key_id, field=str(file[0]))
            await client.offer_draft(draft.document)
        if world_dir is not None:
            # Nodes forget a draft after a minute, and without a quorum no supervisor or operator fetches it from them.
            # We therefore also store it locally.
            write_draft(stored_file, draft)
        return draft_answer(draft, file[0], "offered")
    draft = write_draft(stored_file, draft)
    if world_dir is None:
        return draft_answer(draft, stored_file, "merged", FAILED)
    return draft_answer(draft, stored_file, "waiting")


def _read_merged(files: Sequence[Path]) -> Draft:
    """Read copies of one document, and return it with the signatures of all copies merged.

    Raises InvalidField if the files are different documents, or separately completed copies of a shared genesis.
    """
    first, *copies = (read_draft(read_file(path), file=str(path)) for path in files)
    for path, copy in zip(files[1:], copies, strict=True):
        if not same_document(first, copy):
            raise InvalidField(
                f"is not the same document as {files[0]}", field=str(path), remedy="sign each document separately"
            )
        if first.is_shared and first.is_final and copy.is_final and first.document != copy.document:
            hashes = " and ".join(genesis_hash(cast("Genesis", item.document)) for item in (first, copy))
            raise InvalidField(
                f"was completed separately from another copy, so there are two genesis hashes: {hashes}",
                field=str(path),
                remedy="give all parties the same copy; if a party is already running, use its copy",
            )
        first = first.merged(copy)
    return first
