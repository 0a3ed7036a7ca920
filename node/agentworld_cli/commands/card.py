"""The ``agentworld card`` command."""

from __future__ import annotations

from typing import Annotated

import typer

from agentworld_cli.app import Answer, app, command
from agentworld_cli.formats import print_line
from agentworld_cli.governance.card_files import write_card
from agentworld_cli.governance.local_party import open_party
from agentworld_cli.options import Addresses, Data
from agentworld_cli.output import console, print_rows
from agentworld_core.membership.addresses import is_loopback
from agentworld_core.membership.parties import address_of
from agentworld_core.membership.party_cards import Card


@command(app)
def card(
    name: Annotated[str | None, typer.Argument(help="The name of your party. Default: the host name.")] = None,
    address: Addresses = None,
    data: Data = None,
) -> Answer:
    """Create the keys of a party, and write its card to NAME.card.

    A party is one of the independent operators of a shared world. Its card lists its name, public keys and addresses,
    and is signed with its keys. The card is not secret. Send it to the founder of a new world, or to any party of an
    existing world that you want to join.

    Running the command again reuses the keys and writes the same card, with the new addresses if you give any.

    Examples:
        agentworld card ada --address ada.example.org:4001
    """
    with open_party(name, data, address or []) as party:
        return _card_answer(party.card())


def _card_answer(party_card: Card) -> Answer:
    """Write the card to a file, and return the command's result."""
    file, rows = (
        write_card(party_card),
        [(member.member_id, address_of(member) or None) for member in party_card.members],
    )

    def print_text() -> None:
        print_rows(["Validator", "Address"], rows)
        print_line(
            f"wrote {file}, the card of party {party_card.party} with governance key {party_card.governance.key_id}"
        )
        if not all(address for _, address in rows):
            console.print(
                "Without --address, other parties cannot connect to you, so your node must be able to reach a"
                " quorum of them."
            )
        for address in [address for _, address in rows if address and is_loopback(address)]:
            print_line(
                f"warning: {address} is reachable only from this machine;"
                " parties on other machines need a different --address"
            )
        print_line(
            "Send the card to the founder of the world, or create the world yourself: agentworld bootstrap WORLD CARD…"
        )

    summary = {
        "party": party_card.party,
        "card": party_card.text(),
        "file": str(file),
        "governance_key_id": party_card.governance.key_id,
        "peer_ids": [member.peer_id for member in party_card.members],
    }
    return Answer(summary, print_text)
