"""Record which parameters of a script were overridden, so that a debugger can tell an override from an edit.

The record travels from the override to the build as a comment at the end of the source. The build removes all comments,
and copies this one into the module's description.
"""

from __future__ import annotations

import re
from collections.abc import Mapping

from agentworld_core.hashing import content_id

_PREFIX = b"# agentworld overridden:"
_COMMENT = re.compile(re.escape(_PREFIX) + rb"((?: [^\s=]+=[0-9a-f]{16})+)\Z")


def hash_value(value: object) -> str:
    """Return a short hash of a parameter's value, which can be large."""
    return content_id(repr(value).encode())[-16:]


def read_overrides(source: bytes) -> dict[str, str]:
    """Return the hash of the original value of each overridden parameter, by name."""
    match = _COMMENT.search(source)
    return dict(pair.split("=") for pair in match[1].decode(errors="replace").split()) if match else {}


def with_overrides(source: bytes, overrides: Mapping[str, str]) -> bytes:
    """Return a source with this record in place of its previous one. No line is added."""
    pairs = "".join(f" {name}={original}" for name, original in sorted(overrides.items()))
    return _COMMENT.sub(b"", source) + (_PREFIX + pairs.encode() if pairs else b"")


def order_sources(source: bytes, imports: Mapping[str, bytes]) -> list[bytes]:
    """Return a script's files in a fixed order. The last one that defines a name provides its original value."""
    return [*(imports[key] for key in sorted(imports)), source]


def describe_overrides(*sources: bytes) -> dict[str, dict[str, str]]:
    """Return the entry for a module's description, if any parameter of its files is overridden."""
    overrides = {name: original for source in sources for name, original in read_overrides(source).items()}
    return {"overridden": overrides} if overrides else {}
