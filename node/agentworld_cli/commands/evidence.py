"""The ``agentworld evidence`` commands, which list, save and verify proofs of equivocation.

A validator equivocates when it signs two conflicting messages in the same round. The pair of messages is the proof.
"""

from __future__ import annotations

import base64
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any

import typer

from agentworld.sources import open_source
from agentworld_cli.app import Answer, command, command_group
from agentworld_cli.options import DEFAULT_GATEWAY, Gateway
from agentworld_cli.output import print_pairs, print_rows
from agentworld_client.errors import VerificationFailed
from agentworld_client.gateway import GatewayClient
from agentworld_client.query.short_ids import match_among
from agentworld_client.source import WorldSource
from agentworld_core.codec import decode, encode, schema_number
from agentworld_core.consensus.equivocation import check_equivocation, evidence_id, offender_of, phase_name
from agentworld_core.errors import AgentWorldError, InvalidField, NotFound, Unauthorized
from agentworld_core.ids import check_hash
from agentworld_core.ledger.audit_files import EvidenceFile, check_evidence_file
from agentworld_core.ledger.genesis import genesis_hash
from agentworld_core.membership.directory import key_entry
from agentworld_core.messages import Directory, Equivocation, KeyEntry, Member
from agentworld_core.text_input import decode_text
from agentworld_util.fetch_ahead import fetch_ahead
from agentworld_util.input_files import read_file

evidence_app = command_group(
    "evidence", "List and verify proofs of equivocation, which show that a validator voted twice."
)


@command(evidence_app, "list")
async def list_evidence(gateway: Gateway = DEFAULT_GATEWAY) -> Answer:
    """List the equivocation proofs that a node has stored."""
    async with GatewayClient(gateway) as client:
        summaries = [_summarize_proof(item) for item in (await client.evidence()).items]
    columns = ["Validator", "Height", "Round", "Phase", "First vote", "Second vote", "Evidence"]
    names = ("validator", "height", "round", "phase", "first", "second", "hash")
    rows = [[item[name] for name in names] for item in summaries]
    return Answer(summaries, lambda: print_rows(columns, rows, empty="no validator is known to have voted twice"))


@command(evidence_app, "show")
async def show_evidence(
    evidence: Annotated[str, typer.Argument(help="The hash of the proof, or a unique prefix of it.", metavar="HASH")],
    save: Annotated[
        Path | None, typer.Option("--save", help="Write the proof and the world's membership directories to this file.")
    ] = None,
    gateway: Gateway = DEFAULT_GATEWAY,
) -> Answer:
    """Show one equivocation proof.

    With --save, write it to a file that `agentworld evidence check` can verify offline.
    """
    async with GatewayClient(gateway) as client:
        proofs = {evidence_id(item): item for item in (await client.evidence()).items}
        match = match_among(evidence, proofs, field="HASH")
        if match is None:
            remedy = "see agentworld evidence list"
            raise NotFound("the node has no such proof", field="HASH", value=evidence, remedy=remedy)
        summary = _summarize_proof(proofs[match])
        if save is not None:
            _save_file(save, encode(await with_directories(proofs[match], client)))
            summary["file"] = str(save)
    return _proof_answer("Evidence", summary)


@command(evidence_app, "check")
async def check_evidence(
    file: Annotated[
        Path,
        typer.Argument(
            help="A file written by `agentworld evidence show --save`, or a file with the value of"
            " evidence[].proof from a status. Use - for standard input."
        ),
    ],
    genesis: Annotated[
        str | None,
        typer.Option(
            "--genesis-hash",
            metavar="HASH",
            help="Hash of the trusted genesis. Without it, any genesis is accepted.",
        ),
    ] = None,
    public_key: Annotated[
        list[str] | None,
        typer.Option(help="For a proof from a status: the validator's public key, as 64 hex digits. Can be repeated."),
    ] = None,
    source: Annotated[
        str | None,
        typer.Option(
            "--source",
            "-s",
            help="For a proof from a status:"
            " the node URL, data directory or archive to read the membership directories from.",
        ),
    ] = None,
) -> Answer:
    """Verify both signatures of a proof and that the votes conflict, without trusting any node.

    A file written by `evidence show --save` contains the membership directories that identify the validator's keys. A
    proof copied from a status does not, so it needs either --source or the validator's --public-key.

    Exits with code 4 if the proof is invalid.

    Examples:
        agentworld evidence check proof.cbor --genesis-hash HASH
    """
    if genesis is not None:
        check_hash(genesis, field="--genesis-hash")
    keys = parse_public_keys(public_key or [])
    evidence = read_proof(file)
    _check_options(evidence, {"--public-key": bool(keys), "--source": bool(source), "--genesis-hash": bool(genesis)})
    if isinstance(evidence, Equivocation) and source:
        async with open_source(source) as world_source:
            evidence = await with_directories(evidence, world_source)
    proof = evidence if isinstance(evidence, Equivocation) else evidence.evidence
    summary = _summarize_proof(proof)
    try:
        if isinstance(evidence, Equivocation):
            verify_with_keys(evidence, keys)
            summary |= {"world": proof.first.world_id, "epoch": proof.first.directory_epoch}
        else:
            epoch = check_evidence_file(evidence, trusted_genesis=genesis).epoch
            genesis_origin = "file" if source is None else "source"
            unpinned = "" if genesis else f"  (as reported by the {genesis_origin}; pin it with --genesis-hash)"
            summary |= {"epoch": epoch, "genesis": genesis_hash(evidence.genesis) + unpinned}
    except AgentWorldError as error:
        height = proof.first.height
        raise VerificationFailed(f"the proof is invalid: {error}", height=height, cause_code=error.code) from error
    return _proof_answer("The proof is valid: the validator voted twice", summary)


def _check_options(evidence: Equivocation | EvidenceFile, is_set: Mapping[str, bool]) -> None:
    """Raise InvalidField unless the validator's keys come from exactly one place: the file or one option."""
    if isinstance(evidence, EvidenceFile):
        for option in ("--public-key", "--source"):
            if is_set[option]:
                raise InvalidField(
                    "cannot be used because the file contains its own membership directories", field=option
                )
    elif is_set["--public-key"]:
        for option in ("--source", "--genesis-hash"):
            if is_set[option]:
                raise InvalidField(f"cannot be combined with {option}", field="--public-key")
    elif not is_set["--source"]:
        raise InvalidField(
            "contains the two signed messages, but no keys to verify them with",
            field="FILE",
            remedy="pass the validator's --public-key, or --source to read the world's membership directories",
        )


def _summarize_proof(proof: Equivocation) -> dict[str, Any]:
    first, second = proof.first, proof.second
    return {
        "hash": evidence_id(proof),
        "validator": offender_of(proof),
        "height": first.height,
        "round": f"{first.term}.{first.attempt}",
        "phase": phase_name(proof),
        "first": first.block_hash,
        "second": second.block_hash,
        "keys": sorted({first.key_id, second.key_id}),
    }


def _proof_answer(title: str, summary: dict[str, Any]) -> Answer:
    shown = {**summary, "first": summary["first"] or "no block", "keys": ", ".join(summary["keys"])}
    return Answer(summary, lambda: print_pairs(title, [(name.replace("_", " "), shown[name]) for name in shown]))


def _save_file(path: Path, data: bytes) -> None:
    try:
        path.write_bytes(data)
    except OSError as error:
        raise InvalidField(f"cannot be written: {error}", field="--save", value=path) from error


# Reading and verification of proofs.

FILE_LIMIT = 64 * 1024 * 1024

_TYPES_BY_SCHEMA: dict[int, type[Equivocation | EvidenceFile]] = {
    kind.SCHEMA_NUMBER: kind  # type: ignore[union-attr]
    for kind in (Equivocation, EvidenceFile)
}
_PUBLIC_KEY = re.compile(r"[0-9a-f]{64}")
_REMEDY = "pass the value of evidence[].proof from a status, or a file written by `agentworld evidence show --save`"


def read_proof(path: Path) -> Equivocation | EvidenceFile:
    """Read a proof, in binary or base64, from a file or from standard input (``-``).

    Raises InvalidField if the input is not a proof.
    """
    # Base64 is a third larger than the binary form, so the file may exceed the limit for the proof itself.
    data = read_file(path, field="FILE", max_bytes=2 * FILE_LIMIT)
    if not data.strip():
        raise InvalidField("is empty", field="FILE", value=path, remedy=_REMEDY)
    try:
        text = decode_text(data, field="FILE")
    except InvalidField:
        text = ""  # A binary proof never starts with valid text.
    try:
        encoded = base64.b64decode("".join(text.split()), validate=True) if text else data
    except ValueError as error:
        raise InvalidField(
            f"does not contain a valid base64 proof: {error}", field="FILE", value=path, remedy=_REMEDY
        ) from error
    kind = _TYPES_BY_SCHEMA.get(schema_number(encoded) or 0)
    if kind is None:
        raise InvalidField("does not contain a proof", field="FILE", value=path, remedy=_REMEDY)
    try:
        return decode(kind, encoded, limit=FILE_LIMIT)
    except AgentWorldError as error:
        raise InvalidField(
            f"does not contain a valid proof: {error}", field="FILE", value=path, remedy=_REMEDY
        ) from error


async def with_directories(proof: Equivocation, source: WorldSource) -> EvidenceFile:
    """Bundle a proof with the genesis and the membership directories that are needed to verify it.

    The data from ``source`` is not verified here.
    """
    genesis = await source.genesis()
    epochs = range(genesis.directory.epoch + 1, proof.first.directory_epoch + 1)
    directories = [directory async for directory in fetch_ahead(source.directory, epochs)]
    return EvidenceFile(genesis=genesis, directories=tuple(directories), evidence=proof)


def parse_public_keys(texts: Sequence[str]) -> list[KeyEntry]:
    """Parse public keys of 64 hex digits each, or raise InvalidField."""
    for text in texts:
        if not _PUBLIC_KEY.fullmatch(text):
            remedy = "pass 64 hex digits, as in status.publicKey of a MembershipKey"
            raise InvalidField("is not a public key", field="--public-key", value=text, remedy=remedy)
    return [key_entry(bytes.fromhex(text), 1) for text in texts]


def verify_with_keys(proof: Equivocation, keys: Sequence[KeyEntry]) -> None:
    """Raise an AgentWorldError unless ``keys`` signed both messages of the proof and the messages conflict."""
    key_ids = {key.key_id for key in keys}
    for signed in (proof.first, proof.second):
        if signed.key_id not in key_ids:
            message = f"signed a {signed.SCHEMA_NAME}, but is not among the given keys"  # type: ignore[union-attr]
            remedy = "compare it with status.keys[].keyId of the MembershipKey"
            raise Unauthorized(message, field="key_id", value=signed.key_id, remedy=remedy)
    check_equivocation(proof, _build_stub_directory(proof, keys))


def _build_stub_directory(proof: Equivocation, keys: Sequence[KeyEntry]) -> Directory:
    """Build an unsigned membership directory that lists only the accused validator with ``keys``.

    It is only good for verifying this proof.
    """
    member = Member(member_id=offender_of(proof), peer_id="", keys=tuple(keys), weight=1, roles=())
    return Directory(
        world_id=proof.first.world_id,
        epoch=proof.first.directory_epoch,
        previous_hash="",
        members=(member,),
        fault_model="Byzantine",
        governance=(),
        governance_threshold=0,
        revoked=(),
        activation_delay=0,
        issued_at_ms=0,
        expires_at_ms=None,
        reason=None,
        signatures=(),
    )
