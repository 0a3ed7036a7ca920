"""The edits that take effect although the rest of their manifest is refused.

A manifest is refused as a whole, because its fields may depend on each other: one edit can expose a Service and close
it to anonymous clients. The exceptions are the edits that must not wait, which stop something or take a right away.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any

from agentworld_core.manifests.access_spec import DEFAULT_ACCESS
from agentworld_core.manifests.fields import as_manifest
from agentworld_util.nested import value_at

Spec = Mapping[str, Any]
Edit = Callable[[Spec], Spec]

_ACCESS, _ANONYMOUS, _TOKENS = "gateway.access", "gateway.access.anonymous", "gateway.access.tokens"
_ROLES = ("None", "Player", "Read", "Submit")
"""The roles of anonymous clients, from the fewest rights to the most."""

_FIELDS: dict[str, list[tuple[str, ...]]] = {
    "World": [
        ("hibernated",),
        ("paused",),
        ("deletionPolicy",),
        ("updateStrategy.pause",),
        ("gateway.tls",),
        ("network.allowedPeers",),
    ],
    "Validator": [("suspend",), ("identity",)],
    "MembershipKey": [("revoked",), ("generation", "publicKey", "secretRef")],
}
"""The urgent fields of each kind. The fields of one group take effect together, or not at all."""


def find_urgent_edits(kind: str, spec: Spec, *, refused: Spec) -> list[Edit]:
    """Return the urgent edits that a refused spec makes to ``spec``. Try them one after the other."""
    edits = [_copy_fields(refused, *paths) for paths in _FIELDS[kind]]
    if kind == "World":
        edits += _access_edits(spec, refused)
    if kind == "MembershipKey":
        edits += [_add_revocation(entry) for entry in _entries(refused, "revoked")]
    return edits


def _access_edits(spec: Spec, refused: Spec) -> Iterator[Edit]:
    """Yield the edit of all access settings unless it admits strangers, and then each revocation on its own."""
    if _value_at(refused, "network.peers") != "Anyone":
        yield _copy_fields(refused, "network.peers")
    old_role, new_role = (_value_at(item, _ANONYMOUS) or "None" for item in (spec, refused))
    if new_role in _ROLES[: _ROLES.index(old_role) + 1]:
        yield _copy_fields(refused, _ACCESS)
        if new_role != old_role:
            yield _copy_fields(refused, _ANONYMOUS)
    if _value_at(spec, _ACCESS) and _value_at(refused, _ACCESS):
        yield _copy_fields(refused, "gateway.access.players")
    elif _value_at(refused, _TOKENS) is None:
        return  # The default token is revoked only by a list without it, and not by a broken section without a list.
    for token in _tokens_of(spec):
        successors = [entry for entry in _entries(refused, _TOKENS) if entry.get("name") == token["name"]]
        yield _replace_token(token["name"], successors)


def _tokens_of(spec: Spec) -> list[Spec]:
    return _entries(_value_at(spec, _ACCESS) or as_manifest(DEFAULT_ACCESS), "tokens")


def _replace_token(name: str, successors: list[Spec]) -> Edit:
    def edit(spec: Spec) -> Spec:
        tokens = [new for old in _tokens_of(spec) for new in (successors if old["name"] == name else [old])]
        return spec if tokens == _tokens_of(spec) else _with_value(spec, _TOKENS, tokens)

    return edit


def _add_revocation(entry: Spec) -> Edit:
    def edit(spec: Spec) -> Spec:
        entries = _entries(spec, "revoked")
        return spec if entry in entries else {**spec, "revoked": [*entries, entry]}

    return edit


def _copy_fields(source: Spec, *paths: str) -> Edit:
    def edit(spec: Spec) -> Spec:
        for path in paths:
            spec = _with_value(spec, path, _value_at(source, path))
        return spec

    return edit


def _entries(spec: Spec, path: str) -> list[Spec]:
    value = _value_at(spec, path)
    return [entry for entry in value if isinstance(entry, Mapping)] if isinstance(value, list) else []


def _value_at(spec: Any, path: str) -> Any:
    return value_at(spec, *path.split("."))


def _with_value(spec: Spec, path: str, value: Any) -> Spec:
    if _value_at(spec, path) == value:
        return spec
    name, _, rest = path.partition(".")
    if rest:
        return {**spec, name: _with_value(spec.get(name) or {}, rest, value)}
    return {field: item for field, item in {**spec, name: value}.items() if item is not None}
