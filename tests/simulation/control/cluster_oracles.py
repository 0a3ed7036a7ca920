"""The promises that only the operator makes: about generated resources, pods, backups, events and other objects."""

from __future__ import annotations

import dataclasses
import re
from collections import Counter
from typing import Any

from agentworld_core.ids import peer_id_of
from agentworld_core.manifests.resources import parse_manifest
from agentworld_core.membership.directory import find_member, trusted_key_ids
from agentworld_core.planning.node_config import NodeSettings
from agentworld_core.signing import Ed25519Signer
from agentworld_core.world.agent_keys import KeyRecord, is_banned
from agentworld_operator.plan.defaults import world_with_defaults
from agentworld_operator.reconcile.backend import keys_in
from agentworld_operator.resources.objects import RESTORED_FROM, annotation
from agentworld_operator.resources.status import milliseconds_of
from tests.simulation.control.cluster import SimulatedCluster
from tests.simulation.control.defaults import check_metadata
from tests.simulation.control.lagging import LaggingCache
from tests.simulation.control.mistake_oracles import check_mistakes, is_refusing
from tests.simulation.control.oracles import Oracles, is_generated, missing_from, require
from tests.simulation.control.patch_oracles import USER_FIELDS, PatchOracles
from tests.simulation.control.user import NAME, WORLD, Key, Spec, User
from tests.unit.operator.harness import Harness
from tests.unit.operator.slow_nodes import Backup, prefix_of

_RELOADED_SECTIONS = ("mempool", "sequencer", "storage", "gateway", "network", "logging", "revocation", "replay")
_COMPARED_KINDS = ("Service", "NetworkPolicy", "PodDisruptionBudget", "Ingress", "HTTPRoute", "Role", "RoleBinding")


class ClusterOracles(Oracles):
    plane: SimulatedCluster

    def __init__(self, plane: SimulatedCluster, user: User):
        super().__init__(plane, user)
        self._patches = PatchOracles(plane, user, self.reached)
        self._converged: dict[str, set[str]] = {}
        """For each revocation that has converged, the validators that did not have it then."""
        self._world: Any = None
        self._seen_events: set[Any] = set()
        self._joins: Counter[str] = Counter()
        self._agents: dict[str, Any] = {}

    def check(self) -> None:
        check_mistakes(self, self.plane)
        world = self.plane.resources("World").get(NAME)
        if world is None or not self.plane.has_seen(world):
            return
        if self._identity(world) != self._world:
            self._world, self._converged = self._identity(world), {}
        super().check()
        self.reached.update(["restored"] if self.plane.clusters > 1 else [])
        self.reached.update(["stale reconcile"] if self.plane.stale_reconciles else [])
        self._patches.check()
        self._check_backup(world["status"].get("storage", {}))
        self._check_confirmations(world["status"].get("revocations", []))
        self._check_events()
        self._check_agents()
        self._check_modules()
        if self.plane.chain and self.claims_to_be_done():
            self._check_nodes()
            self._check_rotations()

    def _identity(self, resource: Spec) -> Any:
        return self.plane.clusters, resource["metadata"]["uid"]

    def _check_backup(self, storage: Spec) -> None:
        prefix = prefix_of(self.user.spec) or ""
        if is_refusing(self.plane):  # the status names the active bucket
            prefix = "/".join(storage.get("bucketLocation", "").split("/")[3:])
        backup, where = self.plane.nodes.backups.get(prefix, Backup()), f"the backup in {prefix}"
        if storage.get("bucketComplete") or storage.get("bucketTime"):
            self.reached["backup complete"] += 1
            require(backup.complete_ms, "STATUS", f"the status vouches for {where}, which is empty: {storage}")
        height = storage.get("bucketHeight", 0)
        require(height <= backup.height, "STATUS", f"{where} ends at {backup.height}, and not at {height}")

    def _check_confirmations(self, rows: list[Spec]) -> None:
        if self.plane.refusals:  # a statement that could not be stored is unknown until the nodes are back
            listed = [row["keyId"] for row in rows]
            self._converged = {key_id: names for key_id, names in self._converged.items() if key_id in listed}
        for row in rows:
            pending = row.get("pendingNodes", [])
            if (lacking := self._converged.get(row["keyId"])) is not None:
                reopened = missing_from(pending, lacking)
                require(not reopened, "STATUS", f"an old revocation is pending again for {reopened}")
            elif not pending and row.get("appliedBy"):
                running = self.plane.revoked_by_node()
                confirmed = [name for name, key_ids in running.items() if row["keyId"] in key_ids]
                stored = [item for item in self.plane.nodes.volumes.values() if row["keyId"] in item.revoked]
                require(len(stored) >= row["appliedBy"], "STATUS", f"only {len(stored)} nodes have confirmed {row}")
                # A node may get the revocation just before it is stopped. The row then says that it has not confirmed.
                unconfirmed = set(self.plane.resources("Validator")) - set(confirmed)
                self._converged[row["keyId"]] = unconfirmed | set(row.get("stoppedNodes", ()))
                self.reached["revocation converged"] += 1

    def _check_events(self) -> None:
        for event in self.plane.resources("Event").values():
            if self._identity(event) in self._seen_events:
                continue
            self._seen_events.add(self._identity(event))
            if (event["reason"], event["involvedObject"]["kind"]) == ("ValidatorJoined", "World"):
                name = event["message"].split()[0]
                self._joins[name] += 1
                listed = "".join("x" if find_member(item, name) else " " for item in self.plane.chain)
                require(self._joins[name] <= len(listed.split()), "STATUS", f"an event says that {name} joined again")

    def _check_agents(self) -> None:
        tree = self.plane.ledger.tree
        for agent in ("ada", "bob"):
            record = KeyRecord.read(tree, agent)
            state = "banned" if is_banned(tree, agent) else record and record.assigned and record.assigned.hex()
            resource = self.plane.resources("AgentKey").get(agent, {"spec": {}})
            asked = "banned" if resource["spec"].get("banned") else resource["spec"].get("publicKey")
            is_asked = state == asked
            require(is_asked or state == self._agents.get(agent), "REPLACED", f"agent {agent} has changed to {state}")
            self._agents[agent] = state
            if self._is_ready(("AgentKey", agent)):
                self.reached["agent key ready"] += 1
                require(is_asked, "STATUS", f"AgentKey {agent} is Ready, but the ledger has {state}")

    def _check_modules(self) -> None:
        for name, resource in self.plane.resources("WorldModule").items():
            if self._is_ready(("WorldModule", name)):
                self.reached["module ready"] += 1
                source = self.plane.own_objects["ConfigMap", resource["spec"]["source"]["configMapRef"]["name"]]
                active = self.plane.ledger.active_code(name)
                require(active == source["rules.py"].encode(), "STATUS", f"WorldModule {name} is Ready with {active}")

    def _is_ready(self, key: Key) -> bool:
        is_seen = self.plane.has_seen(self.plane.resources(key[0]).get(key[1]))
        return is_seen and self.plane.condition(key, "Ready").get("status") == "True"

    def _check_nodes(self) -> None:
        """Check that the nodes of a World that is done run with its settings and its identities."""
        world = self.plane.kube.read(*WORLD)
        spec = world_with_defaults(parse_manifest(world), self.plane.harness.defaults, world).spec
        is_held = self.plane.condition(WORLD, "Progressing").get("reason") == "RolloutPending"
        for name, node in self.plane.nodes.nodes.items():
            if name not in self.wanted_weights():
                continue
            settings = NodeSettings.from_dict(node.settings)
            gateway = dataclasses.replace(
                settings.gateway, replicas=spec.gateway.replicas, template=spec.gateway.template
            )
            settings = dataclasses.replace(settings, gateway=gateway)
            stale = [item for item in _RELOADED_SECTIONS if getattr(settings, item) != getattr(spec, item)]
            require(not stale, "STATUS", f"the World is done, but {name} has not loaded its {stale}")
            reference = self.plane.kube.read("Validator", name)["spec"].get("identity", {}).get("secretRef")
            if reference and not is_held:
                pem = self.plane.own_objects["Secret", reference["name"]]["identity.pem"]
                listed = find_member(self.plane.chain[-1], name).peer_id
                is_listed = listed == peer_id_of(Ed25519Signer.from_pem(pem.encode()).public_key)
                require(is_listed, "STATUS", f"the World is done, but the directory has the old identity of {name}")

    def _check_rotations(self) -> None:
        trusted = trusted_key_ids(self.plane.chain[-1])
        for name, key in self.plane.resources("MembershipKey").items():
            is_done = self.plane.condition(("MembershipKey", name), "Reconciling").get("status") == "False"
            validator = key["spec"].get("validator")
            if is_done and self._is_ready(("MembershipKey", name)) and validator in (None, *self.wanted_weights()):
                status = key["status"]
                is_rotated = status["activeGeneration"] >= key["spec"].get("generation", 1)
                require(is_rotated and status["activeKeyId"] in trusted, "STATUS", f"{name} is done, but not rotated")

    # After the World has converged

    def _was_deleted_without_record(self, module: str) -> bool:
        notes = self.user.notes
        deletions = (f"delete World {NAME}", f"delete WorldModule {module}")
        return deletions[0] in notes and deletions[1] in notes[notes.index(deletions[0]) :]

    def check_at_rest(self) -> None:
        super().check_at_rest()
        for name in ("town", "looks"):
            is_declared = name in self.plane.resources("WorldModule")
            # A restore loses the record which says that the operator has deployed the module, and so does the deletion
            # of the World. If the WorldModule is deleted before its record is back, the module counts as undeclared.
            has_record = self.plane.clusters == 1 and not self._was_deleted_without_record(name)
            is_left = not is_declared and has_record and self.plane.ledger.active_code(name)
            require(not is_left, "TIDY", f"module {name} is active without its WorldModule")
        for secret in self.plane.resources("Secret").values():
            if "agentworld.dev/world" in secret["metadata"].get("labels", {}):
                identities = {peer_id_of(signer.public_key) for signer in keys_in(secret).values()}
                name = secret["metadata"]["name"]
                require(not identities & self.replaced, "TIDY", f"Secret {name} has a replaced network identity")

    async def check_objects(self) -> None:
        """Compare the objects with those of a new World with the same resources, which has had no history."""
        fresh = Harness()
        fresh.image, fresh.now_ms = self.plane.harness.image, self.plane.now_ms
        fresh.defaults = self.plane.harness.defaults
        fresh.restart()
        for (kind, name), entries in self.plane.own_objects.items():
            fresh.kube.put(self.plane.build_object(kind, name, entries))
        ignored = {"governance": None, "restore": None, "updateStrategy": None}
        spec = {name: value for name, value in self.user.spec.items() if name not in ignored}
        await self.start_without_history(fresh, spec)
        # A restored world still needs the credentials and the address of the bucket with its older blocks.
        genesis = ("ConfigMap", f"{NAME}-genesis")
        if source := annotation(self.plane.kube.read(*genesis), RESTORED_FROM):
            fresh.kube.merge(*genesis, {"metadata": {"annotations": {RESTORED_FROM: source}}})
            await fresh.settle()
        actual, expected = self.plane.kube.objects, fresh.kube.objects
        has_patches = any(
            item["spec"].get(field, default) != default
            for item in self.plane.resources("Validator").values()
            for field, default in USER_FIELDS["Validator"].items()
        )
        for key, obj in actual.items():
            # The new World lacks the patches, and a patched weight can decide whether there is a budget at all.
            is_expected = key in expected or (has_patches and key[0] == "PodDisruptionBudget")
            require(is_expected or self._may_remain(key[0], obj), "TIDY", f"{key[0]} {key[2]} has leaked")
        is_held = self.plane.condition(WORLD, "Progressing").get("reason") == "RolloutPending"
        check_metadata(actual.values(), fresh.defaults, is_rollout_held=is_held)
        if has_patches or is_held:
            return
        for key, obj in expected.items():
            if key[0] in _COMPARED_KINDS:
                content, wanted = ({**item, "metadata": None, "status": None} for item in (actual.get(key, {}), obj))
                require(content == wanted, "TIDY", f"{key[0]} {key[2]} is {content}, but a new World has {wanted}")

    async def start_without_history(self, fresh: Harness, spec: Spec) -> None:
        fresh.apply(*WORLD, **spec)
        for name, item in self.plane.resources("Validator").items():
            if not is_generated(item):
                fresh.apply("Validator", name, **item["spec"])
        await fresh.settle()

    async def check_quiet(self) -> None:
        """Check that neither ten minutes nor a restart of the operator cause a write, which includes an event."""
        while self.plane.harness.outcome.has_throttled:  # the newest heights are published one status at a time
            self.plane.restart()
            await self.plane.wait(1)
        keys = [key.get("status", {}) for key in self.plane.resources("MembershipKey").values()]
        due = [key.get("nextRotationTime") for key in keys] + [
            row.get("notAfter") for key in keys for row in key["keys"]
        ]
        if any(0 < milliseconds_of(time) - self.plane.now_ms < 700_000 for time in due):
            return
        before = len(self.plane.kube.writes)
        for _ in range(2):
            self.plane.skip(300_000)
            self.plane.restart()
            self.plane.cache = cache = LaggingCache(self.plane.kube)
            await self.plane.wait(1)
            require(not cache.fresh_reads, "TIDY", "a quiet World is not served from the cache")
        require(
            self.plane.kube.writes[before:] == [], "TIDY", f"a quiet World causes {self.plane.kube.writes[before:]}"
        )

    def _may_remain(self, kind: str, obj: Spec) -> bool:
        """Return whether an object is the user's, or records a part of the world's history that is still needed."""
        name, labels = obj["metadata"]["name"], obj["metadata"].get("labels", {})
        if kind == "Event" or (kind, name) in self.user.git or self.plane.own_objects.get((kind, name)):
            return True
        if kind == "PersistentVolumeClaim":
            is_replica = re.fullmatch(rf"{NAME}-\d+", name)
            has_joined = any(find_member(directory, name) for directory in self.plane.chain)
            # Without its first Validator, the operator cannot tell that a volume was created for a replica.
            was_deleted = any(note in self.user.notes for note in (f"delete Validator {name}", f"delete World {NAME}"))
            return self.user.spec.get("deletionPolicy") != "Delete" and (has_joined or not is_replica or was_deleted)
        if key := labels.get("agentworld.dev/membership-key"):
            return key in self.plane.resources("MembershipKey")
        if module := labels.get("agentworld.dev/module"):
            return module in self.plane.resources("WorldModule")
        if name == f"{NAME}.build":
            return True  # all builds of a World share one ServiceAccount and one NetworkPolicy
        if kind == "Secret" and name.endswith("-seed"):
            return True  # the agents' keys derive from it
        if labels.get("app.kubernetes.io/component") == "edits" and kind == "Secret":
            _, owner_kind, owner = name.split(".")
            return owner in self.plane.resources("Validator" if owner_kind == "validator" else "MembershipKey")
        return kind == "ConfigMap" and name == f"{NAME}-rekey"
