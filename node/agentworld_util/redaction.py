"""Remove passwords and the secrets of invitation links from messages, which end up in logs and bug reports.

The command line prints every error through this module, including the error that Python has no ``ssl``. It must
therefore not import the HTTP client.
"""

from __future__ import annotations

import re


def without_token(url: str) -> str:
    """Remove the token from a link to the web UI, or from a list of links."""
    return re.sub("((?:[#&]|%23)token(?:=|%3[Dd])).*", r"\1…", url)


def without_credentials(url: str) -> str:
    """Remove passwords and the secrets of invitation and web UI links from a URL, or from a list of URLs."""
    return re.sub("/invite/[^/,]+", "/invite/…", re.sub("//[^/?#]*@", "//", without_token(url)))


def redact_urls(text: str) -> str:
    """Remove passwords and the secrets of invitation links from every URL in a text."""
    return re.sub(r"""[^\s'"]+""", lambda word: without_credentials(word[0]) if ":" in word[0] else word[0], text)
