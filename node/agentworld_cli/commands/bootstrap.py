"""The ``agentworld bootstrap`` command."""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Annotated, cast

import typer

from agentworld_cli.app import Answer, app, command
from agentworld_cli.commands.up import up
from agentworld_cli.formats import Output
from agentworld_cli.governance.card_files import load_card
from agentworld_cli.governance.draft_files import write_prepared_draft
from agentworld_cli.governance.founding import check_founder, create_wait_reporter, print_genesis, print_note
from agentworld_cli.governance.local_party import empty_world_manifest, open_party
from agentworld_cli.local_worlds import local_worlds
from agentworld_cli.options import CardArgument, Data, Detach, OutputOption, Port, Threshold
from agentworld_control.party import build_invitation
from agentworld_core.errors import InvalidField, TooLarge
from agentworld_core.ids import check_id
from agentworld_core.ledger.genesis import genesis_hash
from agentworld_core.manifests.resources import World
from agentworld_core.membership.drafts import Draft, read_draft, same_document, strip_signatures
from agentworld_core.membership.parties import address_of
from agentworld_core.membership.party_cards import Card
from agentworld_core.messages import Genesis
from agentworld_core.planning.genesis import build_shared_genesis
from agentworld_supervisor.genesis_modules import load_genesis_modules
from agentworld_supervisor.manifests import parse_documents, read_manifests
from agentworld_supervisor.shared_genesis import MAX_DRAFT_BYTES, open_genesis_exchange
from agentworld_supervisor.world_dir import WorldDir
from agentworld_util.clock import unix_ms


@command(app)
def bootstrap(
    world: Annotated[str, typer.Argument(help="The ID of the new world.")],
    cards: Annotated[list[str], CardArgument],
    *,
    threshold: Threshold = None,
    filename: Annotated[
        list[Path] | None,
        typer.Option(
            "--file", "-f", metavar="FILE", help="A World manifest that defines the rules, initial state and timing."
        ),
    ] = None,
    data: Data = None,
    port: Port = None,
    detach: Detach = False,
    output: OutputOption = Output.table,
) -> Answer | None:
    """Create a shared world from the cards of its parties, including yours, and run your nodes.

    The command prints an invitation for the other parties, and waits until enough of them have joined and signed the
    genesis. If none of the cards belongs to this machine, it only writes the genesis to a file, to be signed with
    `agentworld governance sign`.

    Examples:
        agentworld bootstrap commons ada.card bo.card cy.card di.card
    """
    party_cards = [load_card(item) for item in cards]
    build_draft = _create_genesis_builder(check_id(world, field="WORLD"), party_cards, threshold, filename or [])
    draft = build_draft(unix_ms())
    if not any(address_of(member) for card in party_cards for member in card.members):
        remedy = "at least one party must create its card again: agentworld card --address HOST:PORT"
        raise InvalidField(
            "no card has an address, so the parties cannot reach each other", field="CARD", remedy=remedy
        )
    print_genesis(draft)
    world_dir = _find_own_party_dir(party_cards, data)
    if world_dir is None:
        print_note(
            "None of the cards belongs to this machine, so this genesis can be used only on Kubernetes."
            " If you are a party, pass your own card too."
        )
        return write_prepared_draft(draft, None)
    with open_party(None, world_dir, [], new=True) as party:
        # After an interruption, reuse the stored genesis so that the invitation that was already sent stays valid.
        if stored := party.world_files.unsigned().get(draft.file_name):
            stored_draft = read_draft(stored, file=draft.file_name)
            draft = (
                stored_draft
                if same_document(stored_draft, build_draft(cast("Genesis", stored_draft.document).created_at_ms))
                else draft
            )
        genesis = cast("Genesis", draft.document)
        check_founder(party, draft)
        invitation = build_invitation(genesis.directory, genesis_hash(strip_signatures(genesis)))
        print_note(f"\nSend this command to the other parties:\n\n  agentworld join {invitation.text()}\n")

        async def collect() -> Genesis:
            async with open_genesis_exchange(party.world_files, party.topology, invitation) as exchange:
                return await exchange.collect(draft, on_waiting=create_wait_reporter())

        party.adopt_genesis(asyncio.run(collect()), invitation)
    return up(data=world_dir, port=port, detach=detach, output=output)


def _find_own_party_dir(cards: Sequence[Card], data: Path | None) -> Path | None:
    """Return the directory of the first local party that one of ``cards`` belongs to, or None.

    If ``data`` is set, only that directory is considered, and InvalidField is raised if no card belongs to it.
    """
    world_dirs = [data] if data else [world.folder for world in local_worlds()]
    dir_by_key_id = {
        signer.key_id: world_dir for world_dir in world_dirs for signer in WorldDir(world_dir).all_signers()
    }
    party_dir = next(
        (dir_by_key_id[card.governance.key_id] for card in cards if card.governance.key_id in dir_by_key_id), None
    )
    if party_dir is None and data is not None:
        raise InvalidField(
            "belongs to a party whose card was not given",
            field="--data",
            value=data,
            remedy="pass that party's card too",
        )
    return party_dir


def _create_genesis_builder(
    world_id: str, cards: Sequence[Card], threshold: int | None, files: Sequence[Path]
) -> Callable[[int], Draft]:
    """Return a function that builds the unsigned genesis for a given creation time in milliseconds.

    The manifests and modules are read only once.
    """
    reading = read_manifests(files) if files else parse_documents([("", empty_world_manifest(world_id))])
    worlds = [item for item in reading.manifests if isinstance(item.resource, World)]
    if len(worlds) != 1:
        raise InvalidField("must contain exactly one World", field="--file", value=", ".join(map(str, files)))
    modules, resource = load_genesis_modules(worlds[0], reading.config_maps), cast("World", worlds[0].resource)
    world = dataclasses.replace(resource, spec=dataclasses.replace(resource.spec, world_id=world_id))

    def build_draft(now_ms: int) -> Draft:
        genesis = build_shared_genesis(world, cards, threshold=threshold, created_at_ms=now_ms, modules=modules)
        draft = Draft(document=genesis, names={card.governance.key_id: card.party for card in cards})
        if len(draft.encode()) > MAX_DRAFT_BYTES:
            raise TooLarge(f"the genesis of a shared world must not exceed {MAX_DRAFT_BYTES} bytes", field="--file")
        return draft

    return build_draft
