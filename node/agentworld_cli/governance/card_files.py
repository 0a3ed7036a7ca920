"""Reading and writing of party cards.

A card is the signed public identity of a party in a shared world: its name, keys and addresses.
"""

from __future__ import annotations

from pathlib import Path

from agentworld_core.membership.party_cards import CARD, Card, read_card
from agentworld_core.text_input import decode_text
from agentworld_util.files import write_atomically
from agentworld_util.input_files import read_file
from agentworld_util.os_errors import system_refused

MAX_CARD_BYTES = 1024 * 1024


def load_card(argument: str) -> Card:
    """Parse a CARD argument, which is either the path of a card file or the pasted text of a card."""
    if CARD in argument.lower() and len(argument) > 255:
        return read_card(argument, field="CARD")
    return read_card(decode_text(read_file(Path(argument), max_bytes=MAX_CARD_BYTES), field=argument), field=argument)


def write_card(card: Card) -> Path:
    """Write a card to ``<party>.card`` in the current directory, and return the path."""
    file = Path(f"{card.party}.card")
    try:
        write_atomically(file, f"{card.text()}\n".encode())
    except OSError as error:
        raise system_refused(error, "failed to write the card", path=file.absolute()) from error
    return file
