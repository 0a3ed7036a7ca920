"""Write the access policy, the token Secrets and the CA of a World, and get them to its nodes quickly.

``agentworld_control.access`` makes the decisions. A reconcile applies them twice. ``update_access_early`` runs before
the validation of the other manifests and before any node is polled, so that a revocation waits for neither.
``reconcile_access`` runs after the poll, because a rotation and the conditions depend on what the nodes report.

The kubelet refreshes a mounted Secret immediately when its pod changes, and otherwise only after about a minute. Each
pod is therefore annotated after a change. The kubelet may still have the old Secret in its cache at that moment, so the
annotation changes again for as long as the node reports an old revision.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import logging
import re
import secrets
from collections.abc import Iterable, Mapping
from typing import Any

from agentworld_client.nodes.status import NodeStatus
from agentworld_control import conditions as reasons
from agentworld_control.access import AccessInputs, AccessPlan, Revisions, plan_access, referenced_secrets
from agentworld_control.access_certificate import CertificateInputs, authority_secret_name, bundle_config_name
from agentworld_control.access_status import access_conditions, access_status, describe_open_nodes
from agentworld_control.access_tokens import CA_KEY, SecretData, token_secret_name
from agentworld_control.conditions import Condition, false
from agentworld_control.tickets import TicketKey, ticket_secret_name
from agentworld_control.token_revocations import RECORD_ENTRY, read_requests, update_revocations
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField
from agentworld_core.manifests.fields import InvalidManifest
from agentworld_core.manifests.resources import World, parse_manifest
from agentworld_core.planning.topology import FOLLOWERS, WORLD_LABEL
from agentworld_core.token_revocations import NO_REVOCATIONS
from agentworld_operator.errors import Conflict, KubernetesError
from agentworld_operator.plan import access, tls
from agentworld_operator.plan.routes import serves_generated_certificate
from agentworld_operator.plan.sinks import Reference, ca_bundle_of
from agentworld_operator.reconcile.apply import Applier
from agentworld_operator.reconcile.context import Context
from agentworld_operator.reconcile.poll import NodeReports
from agentworld_operator.reconcile.scope import WorldScope
from agentworld_operator.resources import objects
from agentworld_operator.resources.objects import (
    ACCESS_REVISION,
    COMPONENT_LABEL,
    Object,
    annotation,
    data_of,
    label,
    name_of,
)

log = logging.getLogger(__name__)

MIN_REFRESH_MS, MAX_REFRESH_MS = 2_000, 60_000
"""The limits of the interval at which the pod of a node with an old policy is annotated. It grows with the wait."""

Referenced = Mapping[Reference, Object | None]


@dataclass(frozen=True, kw_only=True)
class AccessResult:
    """The conditions and ``status.access`` of a World."""

    conditions: tuple[Condition, ...] = ()
    status: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    due_ms: tuple[int, ...] = ()
    """The times at which an overlap ends, the certificate must be checked or a pod must be annotated again."""


def access_references(world: World) -> list[Reference]:
    """Return the user's objects that hold the certificate, the tokens and the issuer's CAs of a World."""
    namespace, bundle = world.metadata.namespace, world.spec.trust.entry
    bundles = [("ConfigMap", namespace, bundle.name)] if bundle and world.spec.gateway.issuer_urls else []
    return [*(("Secret", namespace, name) for name in referenced_secrets(world.spec)), *bundles]


def _read_ca_bundle(world: World, referenced: Referenced) -> str:
    """Return the CAs that nodes trust for the players' issuer. The plan of the sinks reports an unusable bundle."""
    entry = world.spec.trust.entry
    if entry is not None and world.spec.gateway.issuer_urls:
        with contextlib.suppress(InvalidField):
            return ca_bundle_of(entry, referenced.get(("ConfigMap", world.metadata.namespace, entry.name)))
    return ""


def parse_access_settings(raw_world: Object) -> World | None:
    """Return a World with only the access settings of an invalid manifest, or None if they are invalid too.

    A mistake in another field must not keep a token from being revoked.
    """
    spec = tls.with_default_tls(raw_world).get("spec") or {}
    reduced = {field: spec[field] for field in ("worldId", "paused", "trust") if field in spec}
    for section, fields in (("gateway", ("tls", "access")), ("network", ("peers", "allowedPeers"))):
        reduced[section] = {field: value for field, value in (spec.get(section) or {}).items() if field in fields}
    try:
        world = parse_manifest({**raw_world, "spec": reduced})
    except InvalidManifest:
        return None
    return world if isinstance(world, World) else None


async def update_access_early(
    context: Context, applier: Applier, world: World, referenced: Referenced, *, is_partial: bool
) -> None:
    """Apply the edits of tokens and the certificate to a World that already has a policy.

    ``is_partial`` means that the World is a result of ``parse_access_settings``.
    """
    if world.spec.paused or not _has_policy(applier, world):
        return
    writer = _AccessWriter(context, applier, world, referenced, revisions=None, is_partial=is_partial)
    await writer.write()
    await _refresh_mounts(applier, world, {}, now_ms=context.now_ms())


async def reconcile_access(
    scope: WorldScope, referenced: Referenced, reports: NodeReports, *, acting: bool
) -> AccessResult:
    """Write the policy and the Secrets of a World, and report on them."""
    applier, world = scope.applier, scope.world
    may_write = acting or (_has_policy(applier, world) and not world.spec.paused)
    revisions = _revisions_of(scope, reports)
    writer = _AccessWriter(scope.context, applier, world, referenced, revisions=revisions)
    plan = await writer.write(reports.statuses.values()) if may_write else writer.plan(is_read_only=True)
    due_ms = await _refresh_mounts(applier, world, revisions, now_ms=scope.now_ms) if may_write else []
    issuer_problems = {name: status.issuer_problem for name, status in reports.statuses.items()}
    applied, *others = access_conditions(plan, revisions, now_ms=scope.now_ms, issuer_problems=issuer_problems)
    cluster_issuer = scope.context.cluster_issuer.url
    names_cluster = any(
        url.startswith("https://kubernetes.default") and url != cluster_issuer for url in world.spec.gateway.issuer_urls
    )
    if applied.reason == reasons.ISSUER_UNAVAILABLE and cluster_issuer and names_cluster:
        applied = dataclasses.replace(applied, message=f"{applied.message}. This cluster's issuer is {cluster_issuer}")
    status = access_status(world.spec, plan)
    if plan.policy != access.read_policy(world.name, applier.owned("Secret")):
        applied, status = _explain_unwritten(world, revisions), scope.stored_status.get("access") or {}
    if plan.due_ms is not None:
        due_ms.append(plan.due_ms)
    return AccessResult(conditions=(applied, *others), status=status, due_ms=tuple(due_ms))


def _explain_unwritten(world: World, revisions: Revisions) -> Condition:
    reason, cause = reasons.PAUSED, " until spec.paused is set to false"
    if not world.spec.paused:
        reason = reasons.ACCESS_PENDING
        cause = f", because Secret {objects.access_secret(world.name)} is not written; see the other conditions"
    message = f"the latest certificate, tokens and revocations are not applied{cause}"
    return false(reasons.ACCESS_APPLIED, reason, "; ".join([message, *describe_open_nodes(revisions)]))


def _access_secrets(applier: Applier) -> dict[str, Object]:
    return access.select_access_secrets(applier.owned("Secret"))


def _authority_objects(applier: Applier, world: World) -> dict[str, Object]:
    """Return the Secret and the ConfigMap of the generated CA if they exist, by kind."""
    names = {"Secret": authority_secret_name(world.name), "ConfigMap": bundle_config_name(world.name)}
    found = {kind: applier.get_owned(kind, name) for kind, name in names.items()}
    return {kind: live for kind, live in found.items() if live and _is_part_of_authority(live)}


def _is_part_of_authority(live: Object) -> bool:
    return label(live, COMPONENT_LABEL) == tls.AUTHORITY_COMPONENT


def _gateway_port(applier: Applier, world: World) -> int:
    """Return the port of the gateways' Service as it is stored."""
    service = applier.get_owned("Service", objects.follower_name(world.name, "gateway"))
    return int(service["spec"]["ports"][0]["port"]) if service else world.spec.gateway.service.port


def _explain_refusal(kind: str, name: str, error: KubernetesError) -> str:
    log.warning("failed to write %s %s: %s", kind, name, error)
    return (
        f"{kind} {name} cannot be written (HTTP status {error.status}). Check the namespace's quota and admission"
        " policies; the operator's log has the details"
    )


def _has_policy(applier: Applier, world: World) -> bool:
    return objects.access_secret(world.name) in _access_secrets(applier)


def _generated_secrets(applier: Applier) -> dict[str, Object]:
    """Return the Secrets of the World's generated tokens, by token name."""
    by_token = {label(secret, access.TOKEN_LABEL): secret for secret in applier.owned("Secret").values()}
    return {name: secret for name, secret in by_token.items() if name}


def _revisions_of(scope: WorldScope, reports: NodeReports) -> dict[str, str | None]:
    """Return the access revision of each node that may be serving clients or peers."""
    revisions: dict[str, str | None] = {}
    for name, pod in scope.backend.pods.items():
        if pod.finished:
            continue
        if not pod.has_access_file:
            revisions[name] = ""
        elif name in reports.statuses:
            revisions[name] = reports.statuses[name].access_revision
        elif pod.started and name not in reports.startups:
            revisions[name] = None
    return revisions


class _AccessWriter:
    """Plans a World's policy from its current Secrets, and writes the result."""

    def __init__(
        self,
        context: Context,
        applier: Applier,
        world: World,
        referenced: Referenced,
        *,
        revisions: Revisions | None,
        is_partial: bool = False,
    ):
        self._context = context
        self._applier = applier
        self._world = world
        self._is_partial = is_partial
        owned = applier.owned("Secret")
        port = _gateway_port(applier, world) if is_partial else world.spec.gateway.service.port
        self._inputs = AccessInputs(
            world_name=world.name,
            spec=world.spec,
            internal_key=access.read_internal_key(world.name, owned) or secrets.token_hex(32),
            referenced={
                key[2]: data_of(live)
                for key in access_references(world)
                if key[0] == "Secret" and (live := referenced.get(key))
            },
            generated={},
            previous=access.read_policy(world.name, owned),
            revisions=revisions,
            ca_bundle=_read_ca_bundle(world, referenced),
            gateway_url=tls.gateway_url(world, port),
        )
        self._unwritable: dict[str, str] = {}
        self._authority_problems: dict[str, str] = {}
        """Why the Secret or the ConfigMap of the generated CA cannot be written, by kind."""

    def _read_certificate_inputs(self, *, is_read_only: bool = False) -> CertificateInputs:
        applier, world = self._applier, self._world
        stored = _authority_objects(applier, world)
        pods = [pod for kind in ("validator", *FOLLOWERS) for pod in applier.pods_of(kind)]
        return CertificateInputs(
            authority=data_of(stored.get("Secret", {})),
            bundle=(stored.get("ConfigMap", {}).get("data") or {}).get(CA_KEY, "").encode(),
            names=tls.certificate_names(world, applier.owned("Service")),
            node_addresses=tls.node_port_addresses(world, pods),
            keeps_names=self._is_partial,
            is_read_only=is_read_only,
            authority_problem=self._authority_problems.get("Secret", ""),
            bundle_problem=self._authority_problems.get("ConfigMap", ""),
        )

    def plan(self, *, is_read_only: bool = False) -> AccessPlan:
        generated = {name: data_of(secret) for name, secret in _generated_secrets(self._applier).items()}
        ticket_key = access.read_ticket_key(self._world.name, self._applier.owned("Secret"))
        previous = self._inputs.previous.players if self._inputs.previous else None
        entries = access.read_ticket_entries(self._world.name, self._applier.owned("Secret"))
        now_ms = self._context.now_ms()
        inputs = dataclasses.replace(
            self._inputs,
            generated=generated,
            unwritable=self._unwritable,
            certificate=self._read_certificate_inputs(is_read_only=is_read_only),
            revocations=update_revocations(entries.get(RECORD_ENTRY, b""), self._inputs.previous, now_ms=now_ms),
            open_requests=tuple(read_requests(entries)),
            ticket_key=ticket_key.public_key if ticket_key else "",
            key_sets={
                url: self._context.cluster_issuer.key_set_of(url, previous)
                for url in self._world.spec.gateway.issuer_urls
            },
        )
        return plan_access(inputs, now_ms=now_ms, random_bytes=secrets.token_bytes)

    async def write(self, statuses: Iterable[NodeStatus] = ()) -> AccessPlan:
        """Write the CA, the token Secrets and then the policy, and return the plan of that policy.

        A token whose Secret cannot be written is planned again without the change, so that the other edits apply.
        """
        if self._world.spec.gateway.issuer_urls:
            await self._context.cluster_issuer.refresh(self._context.kube, now_ms=self._context.now_ms())
        try:
            await self._update_ticket_key()
            await self._store_revocations(statuses)
        except KubernetesError as error:
            # The plan reports a missing key or an open request, and the other edits must still apply.
            log.warning("failed to update Secret %s: %s", ticket_secret_name(self._world.name), error)
        plan = await self._write_authority(self.plan())
        while failures := await self._write_tokens(plan):
            self._unwritable |= failures
            plan = await self._write_authority(self.plan())
        for name in plan.deletes:
            try:
                await self._applier.delete(_generated_secrets(self._applier)[name])
            except KubernetesError as error:
                # The policy revokes the token all the same, and the next reconcile tries again.
                log.warning("failed to delete the Secret of the removed token %s: %s", name, error)
        await self._ensure(access.access_secret(self._world.metadata, plan.policy))
        await self._ensure(access.internal_secret(self._world.metadata, plan.policy.internal_key))
        if plan.policy == access.read_policy(self._world.name, self._applier.owned("Secret")):
            await self._follow_policy(plan)
        return plan

    async def _write_authority(self, plan: AccessPlan) -> AccessPlan:
        """Store the generated CA and then its bundle, and return a plan that uses only a CA that is stored."""
        stored, world = self._read_certificate_inputs(), self._world.metadata
        is_changed = bool(plan.tls.authority) and plan.tls.authority != stored.authority
        if is_changed and not await self._write_authority_object(tls.authority_secret(world, plan.tls.authority)):
            plan = self.plan()
        is_changed = bool(plan.tls.authority) and plan.tls.bundle not in (b"", stored.bundle)
        if is_changed and not await self._write_authority_object(tls.bundle_config_map(world, plan.tls.bundle)):
            plan = self.plan()
        return plan

    async def _write_authority_object(self, desired: Object) -> bool:
        """Write the Secret or the ConfigMap of the CA, and return whether that worked. Otherwise record the problem.

        A failure must not delay the revocation of a token, and an object of the user must not hold up the pods.
        """
        kind, name, problem = desired["kind"], name_of(desired), ""
        try:
            if live := _authority_objects(self._applier, self._world).get(kind):
                await self._replace_data(live, desired)
            elif (other := await self._context.kube.get(kind, self._world.metadata.namespace, name)) is None:
                if not await self._applier.create(desired):
                    problem = f"{kind} {name} cannot be created; see the Degraded condition"
            elif _is_part_of_authority(other) and objects.belongs_to(other, self._world.metadata.uid):
                raise Conflict(f"{kind} {name} was created after the World's objects were read", status=409)
            else:
                problem = f"{kind} {name} exists, but was not generated for this World. Rename or delete it"
        except Conflict:
            raise  # the plan was made from an outdated CA
        except KubernetesError as error:
            problem = _explain_refusal(kind, name, error)
        if problem:
            self._authority_problems[kind] = problem
        return not problem

    async def _follow_policy(self, plan: AccessPlan) -> None:
        """Give the certificate of the stored policy to the Ingress, and delete a CA that the policy no longer uses."""
        certificate, name = plan.policy.tls, tls.ingress_secret_name(self._world.name)
        live = _access_secrets(self._applier).get(name)
        is_needed = live is not None if self._is_partial else serves_generated_certificate(self._world)
        if is_needed and certificate is not None and certificate.chain:
            await self._ensure(tls.ingress_secret(self._world.metadata, certificate))
        elif live is not None and not is_needed:
            await self._applier.try_delete(live)
        if not plan.tls.authority and not self._authority_problems:
            for leftover in _authority_objects(self._applier, self._world).values():
                await self._applier.try_delete(leftover)

    async def _replace_data(self, live: Object, desired: Object) -> None:
        """Replace all entries of an object. Raise Conflict if it has changed since it was read."""
        version = {"resourceVersion": live["metadata"]["resourceVersion"]}
        removals = dict.fromkeys(live.get("data") or {})
        await self._applier.patch(live, {"metadata": version, "data": {**removals, **desired["data"]}})

    async def _update_ticket_key(self) -> None:
        """Create the ticket key if the World needs one, and delete it otherwise, so that old tickets stay revoked.

        A user's Secret with its name is not recorded as foreign, which would keep the operator from creating any pod.
        """
        name = ticket_secret_name(self._world.name)
        live = _access_secrets(self._applier).get(name)
        if self._world.spec.gateway.players is None:
            if live is not None:
                await self._applier.delete(live)
            return
        stored = access.read_ticket_key(self._world.name, self._applier.owned("Secret"))
        desired = access.ticket_secret(self._world.metadata, stored or TicketKey.generate())
        if live is not None:
            await self._applier.ensure(desired)
        elif await self._context.kube.get("Secret", self._world.metadata.namespace, name) is None:
            await self._applier.create(desired)

    async def _store_revocations(self, statuses: Iterable[NodeStatus]) -> None:
        """Record the requests and the new bans. One write also removes the requests, so none runs twice."""
        live = _access_secrets(self._applier).get(ticket_secret_name(self._world.name))
        if live is None:
            return
        stored = data_of(live).get(RECORD_ENTRY, b"")
        requests = {entry: agent_ids for entry, agent_ids in read_requests(data_of(live)).items() if agent_ids}
        record = update_revocations(
            stored,
            self._inputs.previous,
            agent_ids=[agent_id for agent_ids in requests.values() for agent_id in agent_ids],
            statuses=statuses,
            now_ms=self._context.now_ms(),
        )
        if record != NO_REVOCATIONS and record.encode() != stored:
            version = {"resourceVersion": live["metadata"]["resourceVersion"]}
            data = {**dict.fromkeys(requests), RECORD_ENTRY: objects.to_base64(record.encode())}
            await self._applier.patch(live, {"metadata": version, "data": data})

    async def _ensure(self, desired: Object) -> None:
        name = name_of(desired)
        if name in self._applier.owned("Secret") and name not in _access_secrets(self._applier):
            self._applier.foreign.append(f"Secret {name}")
        else:
            await self._applier.ensure(desired)

    async def _write_tokens(self, plan: AccessPlan) -> dict[str, str]:
        """Write the changed token Secrets, and return the problem of each one that fails, by token name."""
        failures = {}
        for token, data in plan.writes.items():
            name = token_secret_name(self._world.name, token)
            try:
                problem = await self._write_token(token, name, data)
            except Conflict:
                raise  # the plan was made from an outdated Secret
            except KubernetesError as error:
                problem = _explain_refusal("Secret", name, error)
            if problem:
                failures[token] = problem
        return failures

    async def _write_token(self, token: str, name: str, data: SecretData) -> str:
        """Create or update the Secret of a generated token. Return a message if another Secret has its name.

        That Secret is not recorded as a foreign object, which would keep the operator from creating any pod.
        """
        desired = access.token_secret(self._world.metadata, name, token=token, data=data)
        live = _generated_secrets(self._applier).get(token)
        if live is not None:
            await self._replace_data(live, desired)
            return ""
        other = await self._context.kube.get("Secret", self._world.metadata.namespace, name)
        if other is None:
            stored = await self._applier.create(desired)
            return "" if stored else f"Secret {name} cannot be created; see the Degraded condition"
        has_labels = label(other, access.TOKEN_LABEL) == token and label(other, WORLD_LABEL) == self._world.name
        if has_labels and objects.belongs_to(other, self._world.metadata.uid):
            raise Conflict(f"Secret {name} was created after the list of Secrets was read", status=409)
        return (
            f"Secret {name} exists, but was not generated for this token. In spec.gateway.access.tokens, refer to it"
            " with secretRef, or give the token another name"
        )


async def _refresh_mounts(applier: Applier, world: World, revisions: Revisions, *, now_ms: int) -> list[int]:
    """Annotate the pods whose access file may be outdated. Return the times at which to check them again.

    The annotation has the revision, and the times of the first and the latest request to refresh it.
    """
    policy = access.read_policy(world.name, applier.owned("Secret"))
    if policy is None:
        return []
    requests, due_ms = [], []
    for pod in (pod for kind in (*FOLLOWERS, "validator") for pod in applier.pods_of(kind)):
        if objects.is_deleting(pod):
            continue
        match = re.fullmatch(rf"{policy.revision}\.(\d{{1,15}})\.(\d{{1,15}})", annotation(pod, ACCESS_REVISION))
        first_ms, last_ms = (int(match[1]), int(match[2])) if match else (now_ms, now_ms)
        interval_ms = min(max((last_ms - first_ms) // 4, MIN_REFRESH_MS), MAX_REFRESH_MS)
        is_behind = revisions.get(name_of(pod)) not in (None, policy.revision)
        if match is None or (is_behind and abs(now_ms - last_ms) >= interval_ms):
            requests.append(_annotate(applier, pod, f"{policy.revision}.{first_ms}.{now_ms}"))
            last_ms = now_ms
        if is_behind:
            due_ms.append(last_ms + interval_ms)
    # One failure must not cancel the requests for the other pods.
    for result in await asyncio.gather(*requests, return_exceptions=True):
        if isinstance(result, BaseException):
            raise result
    return due_ms


async def _annotate(applier: Applier, pod: Object, value: str) -> None:
    try:
        await applier.try_annotate(pod, {ACCESS_REVISION: value})
    except KubernetesError as error:
        if error.status != 404:
            raise
