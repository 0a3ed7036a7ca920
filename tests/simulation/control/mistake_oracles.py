"""The promises that hold whatever the manifests say: a bad edit is refused, and nothing else stops."""

from __future__ import annotations

import json

from agentworld_operator.plan.access import read_policy
from tests.simulation.control.cluster import SimulatedCluster
from tests.simulation.control.mistakes import MISSING, present_mistakes
from tests.simulation.control.oracles import Oracles, is_generated, missing_from, require
from tests.simulation.control.user import NAME, WORLD, Spec


def check_mistakes(oracles: Oracles, plane: SimulatedCluster) -> None:
    """Check the state right after a reconcile."""
    world = plane.resources("World").get(NAME)
    lost, plane.lost_pods = plane.lost_pods, set()
    if world is None or not plane.has_seen(world):
        return
    _check_columns(plane, world)
    _check_named(oracles, plane)
    # A new World, or one that has yet to adopt its objects, has no valid manifests to run from.
    if "genesisHash" not in world["status"] or world["spec"].get("paused"):
        return
    identity = plane.clusters, world["metadata"]["uid"]
    if all(item.named != MISSING for _, item in present_mistakes(plane)):
        plane.sound_worlds.add(identity)
    if not plane.refusals:
        _check_tokens(plane, world["spec"])
    elif any(item.kind == "Pod" for item in plane.refusals):
        return
    if world["spec"].get("hibernated"):
        running = sorted(plane.resources("Pod").keys() & plane.resources("Validator").keys())
        require(not running, "REPAIRS", f"the World is hibernated, but has the pods {running}")
        return
    for name in sorted(lost):
        if _needs_pod(plane, name, world["spec"]):
            pod = plane.resources("Pod").get(name)
            require(pod, "REPAIRS", f"the pod of {name} has not returned")
            # A World that was created with such a reference has no other template, and waits for the object.
            can_start = MISSING not in json.dumps(pod) or identity not in plane.sound_worlds
            require(can_start, "REPAIRS", f"the new pod of {name} needs a missing object")
            oracles.reached.update(["pod returned beside a mistake"] if is_refusing(plane) else [])


def is_refusing(plane: SimulatedCluster) -> bool:
    """Return whether the status says that the World runs without one of its edits."""
    if plane.condition(WORLD, "Ready").get("reason") == "InvalidSpec":
        return False  # it has no last valid manifests to run from
    return plane.condition(WORLD, "FieldsEffective").get("reason") in ("InvalidSpec", "ReferenceUnusable")


def _needs_pod(plane: SimulatedCluster, name: str, world: Spec) -> bool:
    """Return whether a validator is a member that no edit, whether valid or not, stops or removes."""
    validator = plane.resources("Validator").get(name)
    if validator is None or validator["spec"].get("suspend") or validator["spec"].get("drain"):
        return False
    is_surplus = is_generated(validator) and 0 < world["validators"]["replicas"] <= int(name.rpartition("-")[2])
    return not is_surplus and any(member.member_id == name for item in plane.chain[-1:] for member in item.members)


def _check_columns(plane: SimulatedCluster, world: Spec) -> None:
    running = plane.running_when_polled
    summary = world["status"].get("validators", {}).get("summary", "?")
    if not summary.startswith("?"):
        replicas = {f"{NAME}-{number}" for number in range(world["spec"]["validators"]["replicas"])}
        count = len(running & {*replicas, *plane.resources("Validator")})  # a paused World generates no Validator
        require(int(summary.split("/")[0]) <= count, "COLUMNS", f"VALIDATORS is {summary}, but {count} nodes run")
    for name, validator in plane.resources("Validator").items():
        status = validator.get("status", {})
        if name not in running:
            require(status.get("phase") != "Voting", "COLUMNS", f"{name} is shown as Voting, but does not run")
            require("lag" not in status, "COLUMNS", f"{name} is shown with a lag, but does not run")


def _check_named(oracles: Oracles, plane: SimulatedCluster) -> None:
    """Check that a World is not done while it has a refused edit, and that its status names such a field."""
    refused = [item.named for key, item in present_mistakes(plane) if key == WORLD and item.is_invalid]
    if refused:
        oracles.reached["edit refused"] += 1
        text = plane.condition(WORLD, "Degraded").get("message", "")
        require(any(name in text for name in refused), "STATUS", f"Degraded names none of {refused}: {text}")
        require(not plane.is_done(), "STATUS", f"the World is done, although {refused} is invalid")


def _check_tokens(plane: SimulatedCluster, world: Spec) -> None:
    policy = read_policy(NAME, plane.resources("Secret"))
    if policy is not None and policy.clients is not None:
        listed = world.get("gateway", {}).get("access", {}).get("tokens", [{"name": "default"}])
        revoked = missing_from([item.name for item in policy.clients.tokens], [item["name"] for item in listed])
        require(not revoked, "REPAIRS", f"the tokens {revoked} were removed from the manifest, but are still valid")
