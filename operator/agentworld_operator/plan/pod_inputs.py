"""Track the user's ConfigMaps and Secrets that pod templates refer to in ``env`` and ``volumes``.

The kubelet updates mounted files, but reads a variable only when its container starts. The values of the variables are
therefore part of the template hash, so that a change starts an ordinary rolling update.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Iterator, Mapping

from agentworld_core.dataclass import dataclass
from agentworld_core.manifests.pod_template import PodTemplate
from agentworld_core.planning.topology import FOLLOWERS, Topology, follower_spec
from agentworld_operator.plan.sinks import Reference
from agentworld_operator.resources.objects import Object, digest_of, uid_of


@dataclass(frozen=True, kw_only=True)
class _Input:
    """An entry that a variable or a volume (``user``) needs. An empty ``key`` stands for the whole object."""

    kind: str
    name: str
    key: str
    optional: bool
    user: str

    @property
    def path(self) -> str:
        return f"{self.kind}/{self.name}/{self.key}"

    def reference(self, namespace: str) -> Reference:
        return self.kind, namespace, self.name


def input_references(topology: Topology) -> list[Reference]:
    """Return the ConfigMaps and Secrets that the pod templates of a World refer to."""
    return template_references(_all_templates(topology), namespace=topology.world.metadata.namespace)


def template_references(templates: Iterable[PodTemplate], *, namespace: str) -> list[Reference]:
    """Return the ConfigMaps and Secrets that these pod templates refer to."""
    return list(dict.fromkeys(item.reference(namespace) for item in _inputs_of(templates)))


def with_input_revisions(topology: Topology, referenced: Mapping[Reference, Object | None]) -> Topology:
    """Return a copy of the topology that has a digest of each referenced entry."""
    revisions = {}
    for item in _inputs_of(_all_templates(topology)):
        live = referenced.get(item.reference(topology.world.metadata.namespace))
        if live and item.key in (live.get("data") or {}):
            # The uid is a salt. Without it, a user who can read pods could guess a password from the template hash.
            salt = uid_of(live) if item.kind == "Secret" else ""
            revisions[item.path] = digest_of([salt, live["data"][item.key]])
    return dataclasses.replace(topology, input_revisions=revisions)


def variable_revisions(topology: Topology, template: PodTemplate) -> list[str]:
    """Return a digest for each variable of a template whose value comes from a ConfigMap or Secret."""
    return [topology.input_revisions.get(item.path, "") for item in _variable_inputs(template)]


def missing_inputs(topology: Topology, referenced: Mapping[Reference, Object | None]) -> tuple[str, ...]:
    """Return a message for each missing object or entry without which a new pod cannot start."""
    return missing_template_inputs(_all_templates(topology), referenced, namespace=topology.world.metadata.namespace)


def missing_template_inputs(
    templates: Iterable[PodTemplate], referenced: Mapping[Reference, Object | None], *, namespace: str
) -> tuple[str, ...]:
    """Return a message for each missing object or entry that one of these pod templates needs."""
    messages = []
    for item in _inputs_of(templates):
        if item.optional:
            continue
        live, subject = referenced.get(item.reference(namespace)), f"{item.user} needs {item.kind} {item.name}"
        if live is None:
            messages.append(f"{subject}, which does not exist; create it, or correct the pod template")
        elif item.key and item.key not in {**(live.get("data") or {}), **(live.get("binaryData") or {})}:
            messages.append(f"{subject}, which has no entry {item.key}; add it, or correct the pod template")
    return tuple(dict.fromkeys(messages))


def _all_templates(topology: Topology) -> list[PodTemplate]:
    templates: list[PodTemplate] = [validator.spec for validator in topology.validators]
    templates += [follower_spec(topology.world, kind).template for kind in FOLLOWERS if topology.followers(kind)]
    return templates


def _inputs_of(templates: Iterable[PodTemplate]) -> Iterator[_Input]:
    for template in templates:
        yield from _variable_inputs(template)
        yield from _volume_inputs(template)


def _variable_inputs(template: PodTemplate) -> Iterator[_Input]:
    for variable in template.env:
        for kind, field in (("ConfigMap", "configMapKeyRef"), ("Secret", "secretKeyRef")):
            if source := (variable.get("valueFrom") or {}).get(field):
                user, optional = f"the variable {variable['name']}", bool(source.get("optional"))
                yield _Input(kind=kind, name=source["name"], key=source["key"], optional=optional, user=user)


def _volume_inputs(template: PodTemplate) -> Iterator[_Input]:
    for volume in template.volumes:
        if config_map := volume.config_map:
            kind, name, items, optional = "ConfigMap", config_map.name, config_map.items, config_map.optional
        elif secret := volume.secret:
            kind, name, items, optional = "Secret", secret.secret_name, secret.items, secret.optional
        else:
            continue
        for key in [item.key for item in items] or [""]:
            yield _Input(kind=kind, name=name, key=key, optional=bool(optional), user=f"the volume {volume.name}")
