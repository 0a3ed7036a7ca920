"""Tests for the settings that running nodes reload. They use the notation of the World's manifest."""

import dataclasses
import itertools
import json
from collections.abc import Iterator
from typing import Any

import pytest

from agentworld_core.errors import InvalidField
from agentworld_core.manifests.fields import Check, InvalidManifest, fields_of
from agentworld_core.manifests.world_spec import WorldSpec
from agentworld_core.planning.node_config import NodeConfig, NodeSettings
from agentworld_core.planning.topology import build_node_settings, plan_world
from tests.unit.core.manifests.samples import world

SECTIONS = [name for name in fields_of(NodeSettings) if name in fields_of(WorldSpec)]
TEXTS = ("abc", "https://a.example", "24h", "2m", "9s", "1s", "9Gi", "90Gi", "/abc", "10.0.0.0/8", "03:00")
# Fields that are valid only together with others in their section.
REQUIRED_WITH = {"storage.pruneToBucket": {"objectStore": {"bucket": "worlds", "secretRef": {"name": "s3"}}}}
# Fields that are valid only together with a sibling, by the end of their path.
SIBLINGS = {".volumes[].name": {"emptyDir": {}}, ".volumeMounts": {"volumes": [{"name": "abc", "emptyDir": {}}]}}
for _name in ("loadBalancerSourceRanges", "externalTrafficPolicy", "nodePort"):
    SIBLINGS[f".service.{_name}"] = {"type": "LoadBalancer"}


def values(check: Check, path: str) -> Iterator[tuple[str, Any]]:
    """Yield pairs of a field path and a value that sets the field, with several values for each field.

    Some values violate a rule that involves several fields.
    """
    schema = check.schema
    if isinstance(check.nested, type):
        fields = fields_of(check.nested)
        needed = [name for name, field in fields.items() if field.default is dataclasses.MISSING]
        others = {name: next(values(fields[name].check, ""))[1] for name in needed}
        for name, field in fields.items():
            siblings = others | next((item for end, item in SIBLINGS.items() if f"{path}.{name}".endswith(end)), {})
            yield from ((at, {**siblings, name: value}) for at, value in values(field.check, f"{path}.{name}"))
        if not fields:
            yield path, {}
    elif schema["type"] == "array" and check.nested:
        yield from ((at, [value]) for at, value in values(check.nested, f"{path}[]"))
    else:
        texts = [{"a": "b"}, {"a": ["b"]}] if schema["type"] == "object" else schema.get("enum", TEXTS)
        numbers = [schema["minimum"], schema["maximum"], schema["minimum"] + 1] if "minimum" in schema else ()
        yield from ((path, value) for value in (*numbers, *texts, True, False) if is_accepted(check, value))


def is_accepted(check: Check, value: Any) -> bool:
    try:
        check(value)
    except InvalidField:
        return False
    return True


def spec_and_settings(**spec: Any) -> tuple[WorldSpec, NodeSettings]:
    """Return a World's spec, and the settings that its nodes read after a JSON round trip."""
    made = world(**spec)
    written = json.dumps(build_node_settings(plan_world(made, (), ())).to_dict())
    return made.spec, NodeSettings.from_dict(json.loads(written))


@pytest.mark.parametrize("section", SECTIONS)
def test_every_field_of_a_section_reaches_the_nodes(section):
    for path, choices in itertools.groupby(values(fields_of(WorldSpec)[section].check, section), lambda item: item[0]):
        if path.startswith("gateway.access.players"):
            continue  # it needs a field of another section, and reaches the nodes in their access file
        required, reached = REQUIRED_WITH.get(path, {}), 0
        unset = getattr(world(**{section: required}).spec, section)
        for _, value in choices:
            try:
                spec, settings = spec_and_settings(**{section: required | value})
            except InvalidManifest:
                continue
            assert getattr(settings, section) == getattr(spec, section), path
            reached += getattr(settings, section) != unset
        assert reached, f"no value of this test sets {path}"


def test_settings_use_the_manifest_notation():
    replay = {"interval": "1m30s", "suspend": True}
    sinks = [{"log": {}}, {"webhook": {"url": "http://alerts.example"}}]
    document = {"revocation": {"reconcileInterval": "5s", "delivery": {"sinks": sinks}}, "replay": replay}
    assert NodeSettings.from_dict(document).to_dict() == document
    assert NodeSettings().to_dict() == {}


def test_two_fields_are_read_at_the_top_level_of_stored_settings_and_written_only_in_their_sections():
    settings = NodeSettings.from_dict({"republishInterval": "7s", "objectStore": {"bucket": "worlds"}})
    expected = {"network": {"republishInterval": "7s"}, "storage": {"objectStore": {"bucket": "worlds"}}}
    assert settings.to_dict() == expected


def test_stored_settings_with_retired_fields_are_read():
    stored = {"revocation": {"autoRevokeMissingKeys": False}, "storage": {"snapshotChunkBytes": 4096}}
    assert NodeSettings.from_dict(stored) == NodeSettings()


def test_unknown_fields_are_ignored_at_any_depth():
    sinks = [{"log": {}}, {"pager": {"number": 1}}, {"webhook": {"url": "http://alerts.example", "colour": "red"}}]
    later = {"weather": {}, "replay": {"suspend": True, "moon": 1}, "revocation": {"delivery": {"sinks": sinks}}}
    known = {"replay": {"suspend": True}, "revocation": {"delivery": {"sinks": [sinks[0], sinks[2] | {}]}}}
    del known["revocation"]["delivery"]["sinks"][1]["webhook"]["colour"]
    assert NodeSettings.from_dict(later).to_dict() == known


@pytest.mark.parametrize(
    ("roles", "only_stores"),
    [(("storage",), True), (("storage", "observer", "sequencer"), True), (("storage", "executor"), False)],
)
def test_ineffective_roles_do_not_change_the_node_mode(roles, only_stores):
    config = NodeConfig(world_id="w", node_id="n", roles=roles)
    assert (config.only_stores, config.only_observes) == (only_stores, True)
