"""The ``agentworld join`` command."""

from __future__ import annotations

import asyncio
import os
import sys
from pathlib import Path
from typing import Annotated, cast

import typer

from agentworld_cli.app import FAILED, Answer, app, command
from agentworld_cli.commands.up import up
from agentworld_cli.formats import Output
from agentworld_cli.governance.card_files import write_card
from agentworld_cli.governance.founding import check_founder, create_wait_reporter, print_genesis, print_note
from agentworld_cli.governance.local_party import Party, find_party_dir, open_party
from agentworld_cli.options import Addresses, Data, Detach, OutputOption, Port
from agentworld_client.nodes import clock_skew
from agentworld_core.codec import encode
from agentworld_core.errors import InvalidField
from agentworld_core.ledger.early_votes import EarlyVotes
from agentworld_core.ledger.genesis import genesis_hash
from agentworld_core.membership.drafts import strip_signatures
from agentworld_core.membership.party_cards import Invitation, read_invitation
from agentworld_core.messages import Genesis
from agentworld_core.planning.genesis import check_shared_genesis
from agentworld_supervisor.files import write_file
from agentworld_supervisor.genesis_replacement import set_aside_genesis_data
from agentworld_supervisor.layout import data_dirs
from agentworld_supervisor.lockfile import SupervisorLock
from agentworld_supervisor.shared_genesis import open_genesis_exchange
from agentworld_util.child_process import agentworld_command
from agentworld_util.clock import unix_ms

ReplaceGenesis = Annotated[
    bool,
    typer.Option(
        "--replace-genesis",
        help="Repair GenesisMismatch: switch a stopped party without blocks to the invitation's copy of its genesis.",
    ),
]


@command(app)
def join(
    invitation: Annotated[list[str], typer.Argument(help="The invitation, which starts with aw1. Keep it secret.")],
    *,
    name: Annotated[
        str | None,
        typer.Option(
            "--as", metavar="NAME", help="The name of your party. Default: the name on your card, or the host name."
        ),
    ] = None,
    address: Addresses = None,
    replace_genesis: ReplaceGenesis = False,
    data: Data = None,
    port: Port = None,
    detach: Detach = False,
    output: OutputOption = Output.table,
) -> Answer | None:
    """Join the shared world that an invitation identifies, and run your nodes.

    The command accepts no other world than the one in the invitation. It lists the founders and shows which of them
    have signed or voted.

    If you are a founder, you sign the genesis. Otherwise your node follows the world and the command writes your card;
    your validator starts voting once the other parties have admitted that card.

    Examples:
        agentworld join INVITATION --as bo --address bo.example.org:4001
    """
    parsed_invitation = read_invitation(" ".join(invitation), field="INVITATION")
    if replace_genesis:
        with open_party(name, data, address or []) as party:
            _replace_genesis(party, parsed_invitation)
        return _start(party.world_files.folder, port, detach=detach, output=output)
    if not (name or data):
        data = find_party_dir(new=True, invited_to=parsed_invitation.genesis_hash)
    with open_party(name, data, address or [], new=True) as party:

        async def agree() -> tuple[Genesis, bool]:
            async with open_genesis_exchange(party.world_files, party.topology, parsed_invitation) as exchange:
                draft = await exchange.fetch_draft(parsed_invitation)
                votes = await exchange.early_votes(cast("Genesis", draft.document)) if draft.is_final else EarlyVotes()
                print_genesis(draft, votes)
                for skew in await exchange.compare_clocks(cast("Genesis", draft.document).directory):
                    print_note(f"warning: {skew}; {clock_skew.REMEDY}")
                is_founder = check_founder(party, draft)
                if (
                    is_founder
                    and draft.lacks()
                    and sys.stdin.isatty()
                    and not typer.confirm("Sign this genesis?", err=True)
                ):
                    raise typer.Exit(FAILED)
                return await exchange.sign_until_complete(
                    parsed_invitation, draft, on_waiting=create_wait_reporter()
                ), is_founder

        genesis, is_founder = asyncio.run(agree())
        party.adopt_genesis(genesis, parsed_invitation)
        if not is_founder:
            file = write_card(party.card())
            print_note(
                "Your validator starts voting once you are admitted."
                f" Send {file} to any party, who then runs `agentworld governance prepare admit`."
                " If you were admitted before and have restored your keys, skip this."
            )
    return _start(party.world_files.folder, port, detach=detach, output=output)


def _start(world_dir: Path, port: int | None, *, detach: bool, output: Output) -> Answer | None:
    """Run the party's nodes, from a process whose command line does not show the invitation to other users."""
    if detach:
        return up(data=world_dir, port=port, detach=True, output=output)
    command = agentworld_command("up", "--data", str(world_dir), "--output", output.value)
    if port is not None:
        command += ["--port", str(port)]
    sys.stdout.flush()
    sys.stderr.flush()
    return os.execv(command[0], command)  # noqa: S606 - our own command


def _replace_genesis(party: Party, invitation: Invitation) -> None:
    """Replace a party's genesis with the copy that an invitation names, which has other signatures.

    The hash of a genesis covers its signatures, so parties with differently signed copies are in different worlds. The
    replaced files are moved to a backup directory.
    """
    world_files, old = party.world_files, party.world_files.genesis()
    if old is None:
        raise InvalidField("has no genesis to replace", field=str(world_files.folder), remedy="omit --replace-genesis")
    if invitation.genesis_hash == genesis_hash(strip_signatures(old)):
        remedy = "ask a party that has the agreed genesis for the output of `agentworld invite`"
        raise InvalidField(
            "is the founding invitation, which matches every copy of the genesis", field="INVITATION", remedy=remedy
        )

    async def fetch() -> Genesis:
        async with open_genesis_exchange(world_files, party.topology, invitation) as exchange:
            return cast("Genesis", (await exchange.fetch_draft(invitation)).document)

    lock = SupervisorLock(world_files.folder)
    lock.acquire()
    try:
        new = old if invitation.genesis_hash == genesis_hash(old) else asyncio.run(fetch())
        if strip_signatures(new) != strip_signatures(old):
            remedy = "to join it as a new party, omit --replace-genesis and choose another name with --as"
            raise InvalidField(
                "is for a different world, not for a copy of this world's genesis", field="INVITATION", remedy=remedy
            )
        if new != old:
            check_shared_genesis(new, world_id=old.world_id, pinned=invitation.genesis_hash)
            backup_dir = world_files.folder / f"replaced-genesis-{unix_ms()}"
            set_aside_genesis_data(data_dirs(world_files.folder), backup_dir)
            write_file(backup_dir / world_files.genesis_file.name, encode(old))
            write_file(world_files.genesis_file, encode(new))
            print_note(f"The genesis is now {invitation.genesis_hash}. The replaced files are in {backup_dir}.")
        # If the command is interrupted before this step, `up` refuses to start, and repeating the command completes it.
        party.pin(new, invitation.peers)
    finally:
        lock.release()
