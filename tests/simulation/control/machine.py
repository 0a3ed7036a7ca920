"""The supervisor's real reconciler on a real directory, with fake node processes."""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

from agentworld_core.access import AccessPolicy
from agentworld_core.membership.drafts import Draft, read_draft
from agentworld_core.messages import Directory
from agentworld_supervisor.desired import merge_manifests
from agentworld_supervisor.manifests import RefusedManifests, parse_documents
from agentworld_supervisor.world_dir import UNSIGNED_DIR
from tests.simulation.control.plane import SimulatedPlane
from tests.simulation.control.user import NAME, Key, Spec, merged
from tests.unit.operator.harness import START_MS
from tests.unit.supervisor.fakes import Chain, OneMachine, declared, resource

_WITHOUT_EFFECT = ("secretRef", "trust", "network")
"""The settings that need Kubernetes, or files and packages that the fake processes do not have."""


class SimulatedMachine(SimulatedPlane):
    """One machine. It has no generated resources, so a patch becomes a manifest, and only modules can be pruned."""

    def __init__(self, folder: Path):
        self.now_ms = START_MS
        self._folder = folder
        self._nodes = Chain()
        self._machine: OneMachine | None = None
        self._state: dict[str, Any] = {}

    @property
    def machine(self) -> OneMachine:
        assert self._machine is not None
        return self._machine

    def resources(self, kind: str) -> dict[str, dict[str, Any]]:
        if self._machine is None:
            return {}
        found = {item.identity[1]: item.manifest for item in self.machine.declared.items if item.identity[0] == kind}
        topology = self.machine.declared.topology()
        if kind == "World":
            return {NAME: {**found[NAME], "status": {"conditions": self._state.get("conditions", [])}}}
        if kind == "Validator":
            return {item.name: resource(kind, item.name, world=NAME) for item in topology.validators} | found
        for key in topology.keys if kind == "MembershipKey" else ():
            owner = {"validator": key.spec.validator} if key.spec.validator else {"purpose": "Governance"}
            rows = [{"keyId": entry.key_id} for entry in self.machine.home.ring(key.name).generations]
            found[key.name] = {
                **found.get(key.name, resource(kind, key.name, world=NAME, **owner)),
                "status": {"keys": rows},
            }
        return found

    def apply(self, manifests: Mapping[Key, Spec]) -> list[Key]:
        return [*manifests] if self._apply([resource(*key, **spec) for key, spec in manifests.items()]) else []

    def _apply(self, manifests: Sequence[dict[str, Any]]) -> bool:
        if self._machine is None:
            self._machine = OneMachine(self._folder, declared(*manifests), self._nodes)
            return True
        machine = self.machine
        topology = machine.declared.topology(machine.fleet.validators)
        try:
            machine.declared, _ = merge_manifests(
                machine.declared,
                parse_documents(("git", item) for item in manifests).manifests,
                has_genesis=True,
                signing_keys={node.name: node.key for node in topology.nodes if node.name in machine.fleet.validators},
                directory=self.chain[-1],
            )
        except RefusedManifests:
            return False
        machine.driver.declared = machine.declared
        return True

    def patch(self, key: Key, fields: Spec) -> bool:
        return bool(self.apply({key: merged(self.resources(key[0])[key[1]]["spec"], fields)}))

    def delete(self, key: Key) -> bool:
        return False

    def annotate(self, key: Key, name: str, value: str) -> None:
        self._apply([resource(*key, annotations={name: value}, **self.resources(key[0])[key[1]]["spec"])])

    def store(self, kind: str, name: str, entries: Mapping[str, str]) -> None:
        raise AssertionError(f"no edit of a machine needs the {kind} {name}")

    def supports(self, setting: Spec) -> bool:
        return not any(name in setting for name in _WITHOUT_EFFECT) and "access" not in setting.get("gateway", {})

    def drafts(self) -> list[Draft]:
        return [read_draft(data, file=name) for name, data in sorted(self.machine.home.unsigned().items())]

    def replace_draft(self, name: str, draft: Draft | None) -> None:
        file = self._folder / UNSIGNED_DIR / name
        file.unlink()
        if draft is not None:
            file.write_bytes(draft.encode())

    def restart(self) -> None:
        self.machine.restart()

    def set_away(self, names: Collection[str]) -> None:
        self.away = set(names)

    async def step(self) -> bool:
        self.steps += 1
        before = self._state, len(self.machine.fleet.history), len(self.chain), self.successors(), self.drafts()
        self._mark_silent()
        self.could_commit_when_polled = not self.chain or self.can_commit()
        result = await self.machine.once()
        self._state = {"conditions": [dict(item) for item in result.conditions], "settled": result.settled}
        self.on_reconcile()
        self.now_ms += 5_000
        after = self._state, len(self.machine.fleet.history), len(self.chain), self.successors(), self.drafts()
        return before != after or self.machine.driver._membership.moved

    def _mark_silent(self) -> None:
        members = [member.member_id for member in self.chain[-1].members] if self.chain else []
        self._nodes.silent.clear()
        self._nodes.silent.update(self.away, (name for name in members if self.machine.fleet.process(name) is None))

    @property
    def chain(self) -> Sequence[Directory]:
        return self._nodes.directories

    def successors(self) -> list[Directory]:
        return [item for item in (self._nodes.waiting, self._nodes.announced) if item is not None]

    def private_key_ids(self) -> set[str]:
        return {signer.key_id for signer in self.machine.home.all_signers()}

    def revoked_by_node(self) -> dict[str, Collection[str]]:
        running = [name for name in self.machine.fleet.validators if self.machine.fleet.process(name)]
        return {name: self._nodes.revoked.get(name, {}) for name in running if name not in self.away}

    def policy_by_node(self) -> dict[str, AccessPolicy | None]:
        # The fake processes enforce the file as soon as it is written.
        policy = AccessPolicy.from_dict(json.loads(self.machine.home.access_file.read_text()))
        return dict.fromkeys(self.machine.fleet.validators, policy)

    def is_done(self) -> bool:
        return self._state.get("settled", False)

    def has_seen(self, resource: Spec | None) -> bool:
        return resource is not None

    def can_commit(self) -> bool:
        return self._nodes.has_quorum()
