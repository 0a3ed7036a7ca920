"""Let a lost validator pod return with the image and template that it last ran with, while its update is known to fail.

Only these inputs are recorded. The pod is built again, so its claim, identity and configuration are the current ones.
The record is in annotations of the validator's key directory Secret. Whoever could forge it there, to run an image of
their choice next to the keys, can already read the keys.
"""

from __future__ import annotations

import dataclasses
import json
import logging

from agentworld_core.errors import InvalidField
from agentworld_core.manifests.fields import as_manifest, read_spec
from agentworld_core.manifests.pod_template import ImageSpec, PodTemplate
from agentworld_core.planning.topology import NodePlan
from agentworld_operator.decoding import decode_json
from agentworld_operator.plan.pod_state import claim_of, read_pod_state
from agentworld_operator.plan.pods import template_hash, validator_pod
from agentworld_operator.reconcile.scope import WorldScope
from agentworld_operator.resources.objects import REQUESTED_IMAGE, TEMPLATE_HASH, Object, annotation, key_dir_secret

log = logging.getLogger(__name__)

LAST_RUN = "agentworld.dev/last-run"
"""The template hash of the last pod that started while it was up to date, a space, and that pod's inputs as JSON."""

FAILING_HASH = "agentworld.dev/failing-template-hash"
"""The template hash of an update that is known to fail. The pods that have shown this do not last."""


async def record_last_run(scope: WorldScope, node: NodePlan, pod: Object) -> None:
    """Record the inputs of a validator's pod, which must be up to date, once its node has started."""
    await forget_failure(scope, node)
    prefix = f"{annotation(pod, TEMPLATE_HASH)} "
    if not _read(scope, node, LAST_RUN).startswith(prefix) and read_pod_state(node.name, pod).started:
        template = as_manifest(scope.topology.validator(node.name).spec, PodTemplate)
        inputs = [scope.context.settings.image.reference, as_manifest(scope.world.spec.image), template]
        await _write(scope, node, LAST_RUN, prefix + json.dumps(inputs))


async def record_failure(scope: WorldScope, node: NodePlan) -> None:
    """Record that the pending update of a running validator fails."""
    pod, pending = scope.applier.get_owned("Pod", node.name), _pending_hash(scope, node)
    if pod is None or _read(scope, node, FAILING_HASH) == pending or not read_pod_state(node.name, pod).started:
        return
    if annotation(pod, TEMPLATE_HASH) == pending:
        return  # it only waits for a restart with another network identity
    former = _build_former_pod(scope, node, claim=claim_of(pod))
    # A pod that was outdated before it started has no record, and its image may have migrated the data.
    if former is not None and annotation(former, REQUESTED_IMAGE) == annotation(pod, REQUESTED_IMAGE):
        await _write(scope, node, FAILING_HASH, pending)


async def forget_failure(scope: WorldScope, node: NodePlan) -> bool:
    """Let a validator's next pod have the current template. Return False if the API server rejects that."""
    await _write(scope, node, FAILING_HASH, "")
    return not _read(scope, node, FAILING_HASH)


def fallback_pod(scope: WorldScope, node: NodePlan, *, claim: str) -> Object | None:
    """Return a validator's pod as it last ran if the current template is known to fail, and otherwise None."""
    is_failing = _read(scope, node, FAILING_HASH) == _pending_hash(scope, node)
    if not is_failing or scope.world.spec.update_strategy.type == "OnDelete":
        return None
    return _build_former_pod(scope, node, claim=claim)


def _build_former_pod(scope: WorldScope, node: NodePlan, *, claim: str) -> Object | None:
    if not (record := _read(scope, node, LAST_RUN)):
        return None
    try:
        default, raw_image, raw_template = decode_json(record.partition(" ")[2])
        image, template = read_spec(ImageSpec, raw_image), read_spec(PodTemplate, raw_template)
    except (ValueError, TypeError, InvalidField) as error:
        log.warning("ignoring the damaged annotation %s of %s: %s", LAST_RUN, key_dir_secret(node.name), error)
        return None
    replace, validator = dataclasses.replace, scope.topology.validator(node.name)
    fields = {field.name: getattr(template, field.name) for field in dataclasses.fields(template)}
    validator = replace(validator, spec=replace(validator.spec, **fields))
    topology = replace(
        scope.topology,
        world=replace(scope.world, spec=replace(scope.world.spec, image=image)),
        validators=tuple(validator if item.name == node.name else item for item in scope.topology.validators),
    )
    return validator_pod(topology, node, replace(scope.context.settings.image, reference=str(default)), claim=claim)


def _pending_hash(scope: WorldScope, node: NodePlan) -> str:
    return template_hash(scope.topology, node, scope.context.settings.image)


def _read(scope: WorldScope, node: NodePlan, key: str) -> str:
    secret = scope.applier.get_owned("Secret", key_dir_secret(node.name))
    return annotation(secret, key) if secret else ""


async def _write(scope: WorldScope, node: NodePlan, key: str, value: str) -> None:
    if secret := scope.applier.get_owned("Secret", key_dir_secret(node.name)):
        await scope.applier.try_annotate(secret, {key: value})
