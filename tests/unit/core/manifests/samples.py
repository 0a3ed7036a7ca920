"""Builders of minimal valid manifests for tests."""

from typing import Any

from agentworld_core.manifests.resources import MembershipKey, Validator, World, parse_manifest


def manifest(kind: str, name: str, spec: dict[str, Any], **metadata: Any) -> dict[str, Any]:
    """Return an unparsed agentworld.dev manifest in the namespace ``default``."""
    return {
        "apiVersion": "agentworld.dev/v1alpha1",
        "kind": kind,
        "metadata": {"name": name, "namespace": "default", **metadata},
        "spec": spec,
    }


def world(name: str = "aurora", /, **spec: Any) -> World:
    """Return a parsed World with the given spec fields."""
    parsed = parse_manifest(manifest("World", name, spec))
    assert isinstance(parsed, World)
    return parsed


def validator(name: str, /, metadata: dict[str, Any] | None = None, **spec: Any) -> Validator:
    """Return a parsed Validator that belongs to the world ``aurora``."""
    parsed = parse_manifest(manifest("Validator", name, {"world": "aurora", **spec}, **(metadata or {})))
    assert isinstance(parsed, Validator)
    return parsed


def key(name: str, /, metadata: dict[str, Any] | None = None, **spec: Any) -> MembershipKey:
    """Return a parsed MembershipKey that belongs to the world ``aurora``."""
    parsed = parse_manifest(manifest("MembershipKey", name, {"world": "aurora", **spec}, **(metadata or {})))
    assert isinstance(parsed, MembershipKey)
    return parsed
