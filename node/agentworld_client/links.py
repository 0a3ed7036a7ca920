"""Separate the token from a link such as ``https://HOST/#token=TOKEN``, which the web UI also accepts."""

from __future__ import annotations

import re
from urllib.parse import unquote


def split_link(url: str) -> tuple[str, str]:
    """Return the address and the token of a link. Any other address is returned unchanged, with an empty token."""
    address, _, fragment = url.partition("#")
    found = re.search("(?:^|&)token=([^&]*)", fragment)
    return (url, "") if found is None else (address, unquote(found[1]))
