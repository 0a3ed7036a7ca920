"""Remember the last restart request of a World and of each Validator, so that only a new value restarts pods.

The value of the annotation ``agentworld.dev/restarted-at`` is part of a pod's template hash. Flux removes annotations
that kubectl has added, which would change the hash and restart the pods again. The operator therefore records the
values on the genesis ConfigMap, and plans as if a removed annotation were still there.
"""

from __future__ import annotations

import dataclasses
import json
import logging

from agentworld_core.manifests.resources import Validator, World
from agentworld_core.planning.rollout import RESTARTED_AT
from agentworld_core.planning.topology import Topology
from agentworld_operator.decoding import decode_json
from agentworld_operator.resources.objects import Object, annotation

log = logging.getLogger(__name__)

RESTART_REQUESTS = "agentworld.dev/restart-requests"
"""Annotation on the genesis ConfigMap: a JSON object with the last request of each resource, by ``Kind/name``."""


def with_restart_requests(topology: Topology, genesis_config_map: Object | None) -> Topology:
    """Return a copy of the topology in which the resources without a restart request have their recorded one."""
    recorded = _parse(annotation(genesis_config_map, RESTART_REQUESTS) if genesis_config_map else "")
    validators = tuple(_with_request(validator, recorded) for validator in topology.validators)
    return dataclasses.replace(topology, world=_with_request(topology.world, recorded), validators=validators)


def encode_restart_requests(topology: Topology) -> str:
    """Return the value of ``RESTART_REQUESTS`` for a topology, or an empty string if it has no request."""
    resources: list[World | Validator] = [topology.world, *topology.validators]
    requests = {
        _key(resource): resource.metadata.annotations[RESTARTED_AT]
        for resource in resources
        if RESTARTED_AT in resource.metadata.annotations
    }
    return json.dumps(requests, sort_keys=True) if requests else ""


def _parse(text: str) -> dict[str, str]:
    try:
        return {key: str(value) for key, value in decode_json(text or "{}").items()}
    except (ValueError, AttributeError) as error:
        log.warning("replacing the damaged annotation %s: %s", RESTART_REQUESTS, error)
        return {}


def _with_request[Resource: (World, Validator)](resource: Resource, recorded: dict[str, str]) -> Resource:
    if _key(resource) not in recorded:
        return resource
    annotations = {RESTARTED_AT: recorded[_key(resource)], **resource.metadata.annotations}
    return dataclasses.replace(resource, metadata=dataclasses.replace(resource.metadata, annotations=annotations))


def _key(resource: World | Validator) -> str:
    return f"{type(resource).__name__}/{resource.name}"
