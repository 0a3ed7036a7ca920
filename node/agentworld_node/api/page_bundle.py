"""Combine the files of the web page into one HTML document, so that a browser needs a single request.

A browser finds the imports of a module only after it has loaded that module, and opens at most six connections. Fifty
files would therefore cost fifteen round trips. One document also cannot mix the files of two releases, even if their
gateways share an address.

hack/generate-js builds ``bundle.js`` and ``bundle.css`` from the page's sources.
"""

from __future__ import annotations

import base64
import hashlib
from collections.abc import Mapping

from agentworld_core.dataclass import dataclass

_STYLE_TAG = '<link rel="stylesheet" href="page/bundle.css">'
_SCRIPT_TAG = '<script type="module" src="page/bundle.js"></script>'


@dataclass(frozen=True, kw_only=True)
class Bundle:
    """An HTML document, and the sources by which a Content-Security-Policy allows its inline script and styles."""

    html: str
    script_source: str
    style_source: str


def build_bundle(files: Mapping[str, str]) -> Bundle:
    """Inline the style sheet and the script into ``index.html``."""
    style, script = files["bundle.css"], files["bundle.js"]
    html = files["index.html"].replace(_STYLE_TAG, f"<style>{style}</style>")
    html = html.replace(_SCRIPT_TAG, f'<script type="module">{script}</script>')
    return Bundle(html=html, script_source=_hash_source(script), style_source=_hash_source(style))


def _hash_source(text: str) -> str:
    return f"'sha256-{base64.b64encode(hashlib.sha256(text.encode()).digest()).decode()}'"
