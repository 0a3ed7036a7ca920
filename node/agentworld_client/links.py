"""Separate the token from a link such as ``https://HOST/#token=TOKEN``, which the web UI also accepts."""

from __future__ import annotations

import re
from urllib.parse import unquote

_PUNCTUATED_JWT = re.compile(r"^(eyJ[\w-]+\.[\w-]+\.[\w-]+)[.,;:!?)]+$")


def split_link(url: str) -> tuple[str, str]:
    """Return the address and the token of a link. Any other address is returned unchanged, with an empty token.

    A chat program may have escaped ``#`` and ``=``, and the punctuation of a sentence may follow a player token.
    """
    found = re.match("([^#]*?)(?:#(?:.*?&)??|%23)token(?:=|%3[Dd])([^&]*)", url, re.DOTALL)
    return (url, "") if found is None else (found[1], _PUNCTUATED_JWT.sub(r"\1", unquote(found[2])))
