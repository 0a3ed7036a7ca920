"""Conversion of a World's Kubernetes resources into the ``WorldState`` that a local supervisor would report.

This lets ``kubectl agentworld status`` print the same view as ``agentworld status``.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from agentworld_client.nodes.status import StorageSummary
from agentworld_control import conditions as reasons
from agentworld_control.conditions import TRUE
from agentworld_control.health import is_expected
from agentworld_control.modules.naming import choose_module_id
from agentworld_core.manifests.fields import parse_duration
from agentworld_supervisor.status import (
    AgentKeyState,
    MembershipKeyState,
    MemberState,
    ModuleState,
    NodeState,
    RevocationState,
    WorldState,
    build_agent_key_state,
    build_module_state,
)

_UNPROCESSED = "the operator has not processed the latest change yet"


def build_world_state(
    world: Mapping[str, Any],
    members: Sequence[Mapping[str, Any]],
    pods: Sequence[Mapping[str, Any]],
    *,
    operator_warning: str = "",
) -> WorldState:
    """Build the state of a World from its resource, the resources that refer to it (``members``), and its pods.

    ``operator_warning`` is set if no operator is running. The status fields are then stale, so the phase becomes
    Unknown and the voting validators are counted from the pods, which are always current.
    """
    status = world.get("status") or {}
    head, leader, counts = (status.get(part) or {} for part in ("head", "sequencer", "validators"))
    unhealthy = [row for row in conditions_of(world) if not is_expected(row) and row["message"]]
    problems = dict.fromkeys(
        f"{row['reason']}: {row['message']}" for row in unhealthy if row["type"] == reasons.DEGRADED
    )
    notes = dict.fromkeys(f"{row['reason']}: {row['message']}" for row in unhealthy)
    by_name = {str(pod["metadata"]["name"]): pod for pod in pods}
    validators = [item for item in members if item["kind"] == "Validator"]
    followers = [pod for name, pod in by_name.items() if name not in [item["metadata"]["name"] for item in validators]]
    nodes = [_validator_state(item, by_name.get(str(item["metadata"]["name"]))) for item in validators]
    voting = [node.node_id for node in nodes if node.phase == "Voting"]
    if operator_warning:
        stale_note = (
            ". Except for the state of the pods, this status may be out of date" if conditions_of(world) else ""
        )
        problems = {f"OperatorGone: {operator_warning}{stale_note}": None, **problems}
    party = str(world["metadata"]["name"]) if "join" in world["spec"] else ""
    ready = len(voting) if operator_warning else counts.get("ready") or 0
    present, _, total = counts.get("votes", f"{ready}/{counts.get('desired') or 0}").partition("/")
    is_polled = not counts.get("summary", "").startswith("?")
    return WorldState(
        party=party,
        others=tuple(_party_state(row) for row in status.get("parties") or () if row["name"] != party),
        world=str(world["metadata"]["name"]),
        world_id=str(world["spec"].get("worldId") or world["metadata"]["name"]),
        genesis_hash=status.get("genesisHash", ""),
        gateway=(status.get("endpoints") or {}).get("gateway", ""),
        data="",
        phase="Unknown" if operator_warning else status.get("phase") or "Pending",
        height=head.get("height") or 0,
        block_hash=head.get("blockHash", ""),
        state_root=head.get("stateRoot", ""),
        writer="" if operator_warning and leader.get("holder") not in voting else leader.get("holder", ""),
        term=leader.get("term") or 0,
        epoch=(status.get("directory") or {}).get("epoch") or 0,
        voting=int(present) if is_polled else None,
        members=int(total),
        tolerates=counts.get("tolerates") or 0,
        nodes=(
            *nodes,
            *(_follower_state(pod) for pod in followers),
        ),
        keys=tuple(_key_state(item) for item in members if item["kind"] == "MembershipKey"),
        modules=tuple(_module_state(item) for item in members if item["kind"] == "WorldModule"),
        agent_keys=tuple(_agent_key_state(item) for item in members if item["kind"] == "AgentKey"),
        undeclared_modules=tuple(status.get("undeclaredModules") or ()),
        revocations=tuple(
            RevocationState(
                row["keyId"], row.get("reason", ""), row.get("appliedBy") or 0, tuple(row.get("pendingNodes") or ())
            )
            for row in status.get("revocations") or ()
        ),
        storage=_parse_storage(status.get("storage") or {}),
        problems=tuple(problems),
        notes=tuple(note for note in notes if note not in problems),
        conditions=tuple(conditions_of(world)),
        access=status.get("access") or {},
    )


def _parse_storage(storage: Mapping[str, Any]) -> StorageSummary:
    return StorageSummary(
        bucket_height=storage.get("bucketHeight") or 0,
        bucket_problem=storage.get("bucketProblem") or "",
        bucket_needed_blocks=storage.get("bucketNeededBlocks") or 0,
        bucket_needed_ms=parse_duration(storage.get("bucketNeededFor") or "0s", field="status.storage.bucketNeededFor"),
        seconds_left=storage.get("secondsLeft"),
    )


def _party_state(row: Mapping[str, Any]) -> MemberState:
    """Convert an entry of a World's ``status.parties`` to one row for all validators of that party."""
    names = ", ".join(row["members"])
    phase = "Voting" if row["present"] == row["weight"] else "Away"
    fields = {"party": row["name"], "weight": row["weight"], "height": row["height"]}
    return MemberState(node_id=names, phase=phase, address="", **fields)


_PHASES_WITH_POD = ("Starting", "Syncing", "Lagging", "Voting", "Serving")
"""The phases of a Validator that are only possible while its pod runs."""


def _validator_state(validator: Mapping[str, Any], pod: Mapping[str, Any] | None) -> NodeState:
    """Build the state of a validator from its Validator resource, correcting a stale phase from its pod."""
    status, name = validator.get("status") or {}, str(validator["metadata"]["name"])
    unhealthy = [row for row in conditions_of(validator) if row["type"] == reasons.DEGRADED and row["status"] == TRUE]
    unhealthy += [row for row in conditions_of(validator) if row["type"] == reasons.READY and row["status"] != TRUE]
    unhealthy += [row for row in conditions_of(validator) if row.get("reason") == reasons.SUSPENDED]
    # The operator removes the phase while it does not poll the node.
    phase = status.get("phase") or ("Unknown" if status.get("pod") else "Pending")
    message = unhealthy[0]["message"] if unhealthy else ""
    if phase in _PHASES_WITH_POD and (pod is None or not is_pod_running(pod)):
        phase = "Stopped"
        message = "the pod is not running" if pod else "the pod does not exist"
    elif phase == "Voting" and pod is not None and not has_pod_condition(pod, "Ready"):
        phase = "Starting"
        message = message or "the pod is not ready"
    return NodeState(
        name=name,
        node_id=validator["spec"].get("validatorId") or name,
        kind="validator",
        phase=phase,
        height=(status.get("head") or {}).get("height") or 0,
        lag=status.get("lag") or 0,
        epoch=status.get("directoryEpoch") or 0,
        restarts=_restart_count(pod or {}),
        message="; ".join(filter(None, (message, _describe_last_restart(pod or {})))),
        engine=status.get("engine", ""),
    )


def _follower_state(pod: Mapping[str, Any]) -> NodeState:
    """Build the state of a non-voting node, such as a gateway, from its pod."""
    name = str(pod["metadata"]["name"])
    kind = str(pod["metadata"]["labels"].get("app.kubernetes.io/component"))
    phase = "Serving" if has_pod_condition(pod, "Ready") else "Starting"
    restarts, message = _restart_count(pod), _describe_last_restart(pod)
    return NodeState(name=name, node_id=name, kind=kind, phase=phase, restarts=restarts, message=message)


def _key_state(key: Mapping[str, Any]) -> MembershipKeyState:
    status = key.get("status") or {}
    rotating = [
        row["message"] for row in conditions_of(key) if row["type"] == reasons.ROTATING and row["status"] == TRUE
    ]
    return MembershipKeyState(
        name=str(key["metadata"]["name"]),
        purpose=key["spec"].get("purpose", ""),
        validator=key["spec"].get("validator", ""),
        active_key_id=status.get("activeKeyId", ""),
        generations=tuple(
            {"generation": row.get("generation"), "key_id": row["keyId"], "state": row.get("state", "")}
            for row in status.get("keys") or ()
        ),
        waits_for=rotating[0] if rotating else "",
    )


def _module_state(module: Mapping[str, Any]) -> ModuleState:
    """Build the state of a WorldModule. A status that describes an earlier spec is not shown."""
    name, status = str(module["metadata"]["name"]), module.get("status") or {}
    module_id = choose_module_id(module)
    if status.get("observedGeneration") != module["metadata"]["generation"]:
        return ModuleState(name=name, module_id=module_id, reason=reasons.DEPLOYING, message=_UNPROCESSED)
    return build_module_state(name, module_id, status=status)


def _agent_key_state(key: Mapping[str, Any]) -> AgentKeyState:
    """Build the state of an AgentKey. A status that describes an earlier spec is not shown."""
    name, agent_id, status = str(key["metadata"]["name"]), key["spec"]["agentId"], key.get("status") or {}
    if status.get("observedGeneration") != key["metadata"]["generation"]:
        return AgentKeyState(name=name, agent_id=agent_id, reason=reasons.DEPLOYING, message=_UNPROCESSED)
    return build_agent_key_state(name, agent_id, status=status)


def conditions_of(resource: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the status conditions of a Kubernetes resource."""
    return list((resource.get("status") or {}).get("conditions") or ())


def has_pod_condition(pod: Mapping[str, Any], kind: str) -> bool:
    """Return whether the pod's condition of type ``kind`` is True."""
    return any(row["type"] == kind and row["status"] == TRUE for row in conditions_of(pod))


def is_pod_running(pod: Mapping[str, Any]) -> bool:
    """Return whether the pod's phase is Running."""
    return bool((pod.get("status") or {}).get("phase") == "Running")


def _node_container(pod: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the status of the container that runs a pod's node. The others are injected sidecars."""
    containers = (pod.get("status") or {}).get("containerStatuses") or ()
    return next((row for row in containers if row.get("name") == "node"), {})


def _restart_count(pod: Mapping[str, Any]) -> int:
    return int(_node_container(pod).get("restartCount") or 0)


def _describe_last_restart(pod: Mapping[str, Any]) -> str:
    """Return when and why a pod's node last ended, or an empty string if it has not."""
    ending = (_node_container(pod).get("lastState") or {}).get("terminated")
    if not ending:
        return ""
    time = f" at {ending['finishedAt']}" if ending.get("finishedAt") else ""
    return f"last restart{time}: {ending.get('reason') or 'Unknown'}, exit code {ending.get('exitCode')}"
