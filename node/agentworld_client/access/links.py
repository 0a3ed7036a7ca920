"""The parts of a link that concern tokens.

A link such as ``https://HOST/#token=TOKEN`` carries a token. The share link for the accounts of an issuer instead names
the audiences of the world's tokens, as in ``/invite/SECRET-for-DIGESTS``. A client sends the token of its environment
only to a link that names its audience, so that the host of another world does not receive it by accident. The digests
are attached to the secret, so that the link has a single path segment between ``/invite/`` and the route.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable
from urllib.parse import unquote

AUDIENCES_PATTERN = "-for-(?P<audiences>(?:[0-9a-f]{8})+)"
_SHARE_LINK = re.compile(rf"/invite/[\w-]+{AUDIENCES_PATTERN}(?![\w-])")
_PUNCTUATED_JWT = re.compile(r"^(eyJ[\w-]+\.[\w-]+\.[\w-]+)[.,;:!?)]+$")


def split_link(url: str) -> tuple[str, str]:
    """Return the address and the token of a link. Any other address is returned unchanged, with an empty token.

    A chat program may have escaped ``#`` and ``=``, and the punctuation of a sentence may follow a player token.
    """
    found = re.match("([^#]*?)(?:#(?:.*?&)??|%23)token(?:=|%3[Dd])([^&]*)", url, re.DOTALL)
    return (url, "") if found is None else (found[1], _PUNCTUATED_JWT.sub(r"\1", unquote(found[2])))


def add_audiences(link: str, audiences: Iterable[str]) -> str:
    """Return a share link that names these audiences. Without any, the link is returned unchanged."""
    digests = "".join(sorted({_audience_digest(audience) for audience in audiences}))
    return re.sub(r"(?<!/)/invite/[\w-]+", rf"\g<0>-for-{digests}", link) if digests else link


def named_audiences(link: str) -> set[str]:
    """Return the digests of the audiences that a share link names."""
    found = _SHARE_LINK.search(link)
    return set(re.findall(".{8}", found["audiences"])) if found else set()


def names_audience(link: str, claim: object) -> bool:
    """Return whether a share link names an audience in a token's claim ``aud``, which is a text or a list of texts."""
    audiences = claim if isinstance(claim, list) else [claim]
    return any(_audience_digest(each) in named_audiences(link) for each in audiences if isinstance(each, str))


def _audience_digest(audience: str) -> str:
    return hashlib.sha256(audience.encode(errors="replace")).hexdigest()[:8]
