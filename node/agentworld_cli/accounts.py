"""The conversion between accounts and agent IDs of ``agentworld accounts`` and ``kubectl agentworld accounts``."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any

import typer

from agentworld_cli.app import Answer
from agentworld_cli.output import errors, print_rows
from agentworld_core.errors import InvalidField
from agentworld_core.manifests.access_spec import IssuerSpec, PlayersSpec, issuer_url
from agentworld_core.manifests.fields import prune_to_schema, read_spec
from agentworld_core.player_claims import Account, canonical_issuer, create_account, is_provider_id
from agentworld_core.text_input import decode_text
from agentworld_node.players.account_log import parse_accounts
from agentworld_util.input_files import decode_argument, read_file

Names = Annotated[
    list[str] | None,
    typer.Argument(
        metavar="[ACCOUNT|ID]...",
        help="Values of the claim that identifies a player, or agent IDs. Default: all accounts in the nodes' logs.",
    ),
]
NamesFile = Annotated[
    Path | None, typer.Option("--file", "-f", help="A file with one account or ID on each line, or - for stdin.")
]
Issuer = Annotated[
    str, typer.Option("--issuer", metavar="URL", help="The issuer of the accounts. Default: each issuer of the world.")
]


def read_names(arguments: Sequence[str] | None, file: Path | None) -> list[str]:
    """Return the distinct accounts and agent IDs in the arguments and the file."""
    names = [decode_argument(argument, field="ACCOUNT") for argument in arguments or ()]
    if file is not None:
        names += _read_lines(file)
    names = [name.strip() for name in names if name.strip()]
    if (arguments or file) and not names:
        raise InvalidField("names no account", field="--file" if file else "ACCOUNT", remedy="list at least one")
    for name in names:
        # Such a name would be hashed as an account, and the result would look like an answer.
        if re.fullmatch(r"(?i)u-[0-9a-f]{8,}(…|\.\.\.|[,;\s].*)?", name) and not is_provider_id(name):
            remedy = "give each ID separately, as u- and 32 lower-case hexadecimal digits"
            raise InvalidField("is not an agent ID", field="ID", value=name, remedy=remedy)
    return list(dict.fromkeys(names))


def _read_lines(file: Path) -> list[str]:
    """Return the lines of a list. Any text has an ID, so a row of a table or rich text would get a wrong one."""
    lines = decode_text(read_file(file, field="--file"), field="--file").split("\n")
    for number, line in enumerate(lines, 1):
        if re.search(r"[,;\t]|{\\", line.strip()):
            remedy = "save the file as plain text with one column, or give an account like this as an argument"
            raise InvalidField(f"line {number} is not a single account", field="--file", remedy=remedy)
    return lines


def parse_issuer(option: str) -> str:
    """Return the URL in ``--issuer``. Raise InvalidField if it is not one."""
    try:
        return str(issuer_url(canonical_issuer(option.strip())))
    except InvalidField as error:
        error.field = "--issuer"
        raise


def select_id_claims(world: Mapping[str, Any], issuer: str) -> dict[str, str]:
    """Return the identifying claim of each issuer in a World's manifest by URL, or only that of ``issuer``."""
    name, entries = world["metadata"]["name"], _read_issuers(world)
    if not entries:
        remedy = "only the accounts of an issuer need converting. A ticket has the agent ID that it was printed for"
        raise InvalidField(f"{name} has no issuer", field="spec.gateway.access.players", remedy=remedy)
    claims = {entry.issuer: entry.id_claim for entry in entries}
    if not issuer:
        return claims
    url = parse_issuer(issuer)
    if url not in claims:
        remedy = f"use {' or '.join(claims)}"
        raise InvalidField(f"is not an issuer of {name}", field="--issuer", value=issuer, remedy=remedy)
    return {url: claims[url]}


def _read_issuers(world: Mapping[str, Any]) -> tuple[IssuerSpec, ...]:
    section = world
    for field in ("spec", "gateway", "access", "players"):
        section = section.get(field) or {}
    return read_spec(PlayersSpec, prune_to_schema(PlayersSpec, section)).all_issuers


def convert_accounts(
    names: Sequence[str], id_claims: Mapping[str, str], *, read_logs: Callable[[], Iterable[str]]
) -> Answer:
    """Return the ID of each account and the account of each ID as a command result. Logs are read only if needed."""
    values = [name for name in names if not is_provider_id(name)]
    found = {account.agent_id: account for value in values for account in _create_accounts(value, id_claims)}
    if "email" not in id_claims.values() and any("@" in value for value in values):
        claims = " or ".join(dict.fromkeys(id_claims.values()))
        errors.print(f"note: players are identified by the claim {claims}, not by the claim email")
    wanted = {name for name in names if is_provider_id(name) and name not in found}
    if wanted or not names:
        for account in parse_accounts(read_logs()):
            if account.agent_id in wanted or (not names and account.issuer in id_claims):
                found[account.agent_id] = account
    unknown = sorted(wanted - found.keys())
    columns = ("agent", "account", "claim", "issuer")
    rows = [(agent_id, account.value, account.claim, account.issuer) for agent_id, account in found.items()]

    def show() -> None:
        # A player may have chosen the value, and a line break in it would forge a row.
        cells = [[cell if cell.isprintable() else repr(cell) for cell in row] for row in rows]
        print_rows([column.capitalize() for column in columns], cells, empty="No account was found.")
        if unknown:
            remedy = "Add --file with the accounts that may play, to search among them"
            errors.print(f"No log names the account of {', '.join(unknown)}. {remedy}.")

    document = {"accounts": [dict(zip(columns, row, strict=True)) for row in rows], "unknown": unknown}
    return Answer(document, show, exit_code=1 if unknown else 0)


def _create_accounts(value: str, id_claims: Mapping[str, str]) -> list[Account]:
    """Return the account with this value at each issuer that can have one."""
    is_address = re.fullmatch(r"[^\s,;<>@\"]+@[^\s,;<>@\"]+", value) is not None
    accounts = [
        create_account(issuer, value, claim=claim)
        for issuer, claim in id_claims.items()
        if claim != "email" or is_address
    ]
    if not accounts:
        remedy = "give each address separately and without a name, as in ada@example.com"
        raise InvalidField("is not an email address", field="ACCOUNT", value=value, remedy=remedy)
    return accounts
