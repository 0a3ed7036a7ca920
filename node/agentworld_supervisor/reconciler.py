"""Reconcile a world on this machine, from its manifests to its node processes.

The supervisor calls ``WorldReconciler.initialize`` until the world has a signed genesis, and then ``run_once`` in a
loop. A reconcile polls the nodes once, advances key and membership changes by one step, and starts and stops processes.
Each step returns its own result, and the input of the status is assembled from them in one place.

The reconcile is level-triggered and keeps no essential state in memory. If the supervisor is killed at any point, its
successor continues from the files in the world directory and the statuses of the nodes.
"""

from __future__ import annotations

import asyncio
import dataclasses
import logging
import shlex
import time
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

from agentworld_client.nodes.clock_skew import ClockSkew
from agentworld_client.nodes.startup import round_progress
from agentworld_client.nodes.status import NodeStatus, have_all, height_to_have, reached_height
from agentworld_control import conditions as reasons
from agentworld_control.access import AccessPlan, Revisions
from agentworld_control.access_status import access_conditions
from agentworld_control.conditions import Condition
from agentworld_control.membership import reconcile_membership
from agentworld_control.membership_result import MembershipResult, Observation
from agentworld_control.observed import ObservedWorld
from agentworld_control.restore.key_backup import seal, strip_to_manifest
from agentworld_control.signature_collector import (
    create_genesis,
    draft_of_genesis,
    governance_signers,
    merge_stored_signatures,
)
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, InvalidField, NotAvailable
from agentworld_core.ids import peer_id_of
from agentworld_core.ledger.genesis import genesis_hash
from agentworld_core.manifests.resources import AgentKey, World, WorldModule
from agentworld_core.membership.drafts import Draft
from agentworld_core.messages import Directory, Genesis, GenesisModule
from agentworld_core.planning.rollout import wait_for_other_parties
from agentworld_core.planning.topology import NodePlan, Topology, is_surplus
from agentworld_supervisor.access_store import AccessStore
from agentworld_supervisor.backend import LocalBackend
from agentworld_supervisor.desired import DesiredState
from agentworld_supervisor.fleet import Fleet
from agentworld_supervisor.status_poller import StatusPoller
from agentworld_supervisor.world_dir import UNSIGNED_DIR, WorldDir
from agentworld_util.clock import monotonic_ms, unix_ms

log = logging.getLogger(__name__)

TICKET_KEY_TIMEOUT_SECONDS = 5.0
"""How long a request for new links waits for the nodes. A slower node is reported in the condition AccessApplied."""

HEIGHT_SAVE_INTERVAL_MS = 60_000
"""The longest time for which the stored height may lag behind while the world produces blocks."""

Fault = tuple[str, str]
"""The reason and message of a Degraded condition that only the supervisor can detect, such as a crashing process."""


@dataclass(frozen=True, kw_only=True)
class ObservedLocalWorld(ObservedWorld):
    """The observed state of a world on this machine, with health messages that refer to its directory."""

    folder: Path

    def how_to_sign(self, draft: Draft) -> str:
        file = shlex.quote(str(self.folder / UNSIGNED_DIR / draft.file_name))
        return f"agentworld governance sign {file}{'' if draft.is_shared else ' --key KEY'}"

    def how_to_discard(self, draft: Draft) -> str:
        return f"rm {shlex.quote(str(self.folder / UNSIGNED_DIR / draft.file_name))}"

    def describe_own_skew(self, skew: ClockSkew) -> str:
        return skew.describe("this machine's clock")

    def restart_blocker(self, node: NodePlan) -> str:
        """Return why a validator's restart must wait for the other parties of a shared world, or "" if it need not."""
        if self.directory is None:
            return ""
        step = wait_for_other_parties(self.directory, node.node_id, present=self.present, now_ms=self.now_ms)
        return "" if step is None else step.wait_reason

    def how_to_restore(self) -> str:
        world_path = shlex.quote(str(self.folder))
        instruction = f"stop the world and restore {world_path}/nodes/NODE/data from a backup"
        return f"{instruction} (the other nodes then fetch the blocks from that node)"


@dataclass(frozen=True, kw_only=True)
class ReconcileResult:
    """The result of one reconcile, from which the status of the world is built."""

    observed: ObservedLocalWorld
    """The nodes' statuses and the result of the membership step, before any process was started or stopped."""
    faults: tuple[Fault, ...]
    acted: bool
    """Whether the reconcile changed processes or members, or postponed a restart, so another should follow soon."""
    access: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    """The certificate and tokens, as ``WorldState.access`` describes them."""
    access_conditions: tuple[Condition, ...] = ()


class WorldReconciler:
    """Initializes one world on this machine and repeatedly reconciles its nodes, keys and members with its manifests.

    The caller may replace ``declared``, the desired state, between two reconciles.
    """

    def __init__(self, world_dir: WorldDir, fleet: Fleet, poller: StatusPoller, declared: DesiredState):
        self.declared = declared
        self._world_dir = world_dir
        self._fleet = fleet
        self._poller = poller
        self._access = AccessStore(world_dir)
        self._membership = MembershipResult()
        self._genesis_hash = ""
        self._reached_height = world_dir.reached()
        self._height_saved_at_ms = 0
        self._last_backup_error = ""
        self._lacking = world_dir.lacking_nodes()
        self._known_problems: Sequence[Mapping[str, str]] = world_dir.known_problems()
        self._stored_problems: Sequence[Mapping[str, str]] = self._known_problems

    def initialize(self, modules: Sequence[GenesisModule] = ()) -> Genesis | Draft:
        """Create the world's missing network identities, keys, node configurations and genesis, and return the genesis.

        Existing keys, identities and an existing genesis are left unchanged. ``modules`` go into a new genesis. Return
        a Draft instead if a document still needs signatures from offline governance keys. That document is either the
        genesis, or the membership directory that rekeys a world that was restored without its validators' keys.
        """
        topology = self.declared.topology(self._fleet.validators)
        self._ensure_keys_and_identities(topology)
        genesis, backend = self._world_dir.genesis(), LocalBackend(self._world_dir, self._poller, topology)
        directory = self._world_dir.last_directory()
        if directory is None and genesis is not None:
            directory = genesis.directory
        self._fleet.configure(topology, topology.nodes, directory)
        if genesis is None:
            genesis = create_genesis(backend, topology, self._peer_ids(topology), now_ms=unix_ms(), modules=modules)
            if genesis is None:
                raise InvalidField("does not have a key for every member yet", field=str(self._world_dir.folder))
            draft = draft_of_genesis(backend, topology, genesis)
            if draft.lacks():
                self._world_dir.save_unsigned({draft.file_name: draft.encode()}, before=backend.unsigned())
                return draft
            self._world_dir.save_genesis(genesis)
        rekey_draft = self._world_dir.rekey_draft()
        if rekey_draft is not None:
            rekey_draft = merge_stored_signatures(backend, topology, rekey_draft)
            if rekey_draft.lacks():
                self._world_dir.save_unsigned({rekey_draft.file_name: rekey_draft.encode()}, before=backend.unsigned())
                return rekey_draft
            self._world_dir.save_rekey_draft(rekey_draft)
        self._genesis_hash = genesis_hash(genesis)
        return genesis

    async def run_once(self) -> ReconcileResult:
        """Bring the world one step closer to its manifests, and return the input of its status."""
        # 1. Write the access policy first, so that no slow or failing step delays the revocation of a token. Then plan
        # the nodes, and create their missing keys and network identities.
        access_plan = self.update_access()
        topology = self._world_dir.with_former_governance(self.declared.topology(self._fleet.validators))
        spec = topology.world.spec
        self._ensure_keys_and_identities(topology)

        # 2. Poll the nodes once. All later steps use this observation.
        await self._poller.poll(self._fleet.configs)
        observation = self._observe(topology)

        # 3. Advance key rotations, revocations and membership changes. This comes before the processes, because a
        # validator must leave the membership directory before it is stopped.
        backend = LocalBackend(self._world_dir, self._poller, topology)
        acting = not spec.paused and not spec.hibernated
        membership = await reconcile_membership(backend, observation, acting=acting, before=self._membership)
        self._membership = membership

        # 4. Read the remaining inputs of the status, record the height, and assemble the observed state.
        missing_secrets = tuple(self._world_dir.missing_secrets(spec.revocation.delivery.secrets))
        reached = self._update_reached_height(topology.world, observation.statuses.values(), membership.directory)
        observed = self._assemble(observation, membership, missing_secrets=missing_secrets, reached=reached)
        self._record_confirmations(observed)
        faults = self._foreign_node_faults()
        if any(_has_history(status, up_to=reached) for status in observation.statuses.values()):
            self._world_dir.forget_restore_source()

        # 5. Write the configurations and the key backup, and start, stop and restart the processes.
        has_process_changes = await self._reconcile_processes(observed)
        issuer_problems = {status.node_id: status.issuer_problem for status in self._poller.reachable()}
        conditions = access_conditions(
            access_plan, self._access_revisions(), now_ms=observed.now_ms, issuer_problems=issuer_problems
        )
        return ReconcileResult(
            observed=observed,
            faults=faults,
            acted=has_process_changes or membership.moved,
            access=self.describe_access(access_plan),
            access_conditions=tuple(conditions),
        )

    def update_access(self, *, revoke: Sequence[str] = ()) -> AccessPlan:
        """Write the access policy and return its plan."""
        revisions, statuses = self._access_revisions(), self._poller.reachable()
        return self._access.update(self.declared.world, revisions, now_ms=unix_ms(), statuses=statuses, revoke=revoke)

    async def revoke_tickets(self) -> None:
        """Replace the ticket key, and wait a limited time until the nodes that respond enforce the new one."""
        if self.declared.world.spec.gateway.players is None:
            return
        self._access.revoke_tickets()
        deadline = time.monotonic() + TICKET_KEY_TIMEOUT_SECONDS
        while time.monotonic() < deadline:
            plan = self.update_access()
            if all(revision in (None, plan.policy.revision) for revision in self._access_revisions().values()):
                return
            await asyncio.sleep(0.1)

    def describe_access(self, plan: AccessPlan) -> dict[str, Any]:
        """Return the certificate and tokens of a plan from ``update_access``, for the status of the world."""
        return self._access.describe(self.declared.world, plan)

    def _access_revisions(self) -> Revisions:
        """Return the revision of the access policy that each started node enforces, according to the latest poll."""
        reported = {status.node_id: status.access_revision for status in self._poller.reachable()}
        return {node_id: reported.get(node_id) for node_id in self._fleet.started}

    def _assemble(
        self, observation: Observation, membership: MembershipResult, *, missing_secrets: tuple[str, ...], reached: int
    ) -> ObservedLocalWorld:
        """Combine the data that one reconcile has gathered into the input of the health checks.

        ``observation`` has the polled statuses of the nodes, and ``membership`` is the result of reconciling keys and
        members. ``reached`` is the highest block height that the world is known to have reached.
        """
        topology, statuses = observation.topology, observation.statuses
        comparer = max(statuses.values(), key=lambda status: status.reconciliation.compared_ms, default=None)
        gateway_statuses = [statuses.get(node.name) for node in topology.followers("gateway")]
        startups = self._poller.startups
        return ObservedLocalWorld(
            topology=topology,
            now_ms=observation.now_ms,
            folder=self._world_dir.folder,
            # Genesis, keys and members
            genesis=observation.genesis,
            genesis_hash=self._genesis_hash,
            peer_ids=observation.peer_ids,
            members_known_at=observation.members_known_at,
            membership=membership,
            lacked_before=self._lacking,
            known_problems=self._known_problems,
            unsigned=membership.unsigned,
            comparer=comparer.node_id if comparer else "",
            double_votes=[(item.validator_id, item.key_id) for status in statuses.values() for item in status.evidence],
            # Nodes and blocks
            statuses=statuses,
            reached=reached,
            followers=tuple(node.name for node in topology.nodes if node.kind != "validator"),
            serves_clients=any(status is not None and status.in_sync for status in gateway_statuses),
            restarting=[node.name for node in topology.members if self._fleet.is_restarting(node.node_id)],
            startups={
                node.name: round_progress(startups[node.node_id].description)
                for node in topology.nodes
                if node.node_id in startups
            },
            # Alerts
            missing_secrets=missing_secrets,
            dead_letters={name: status.alerts.dead for name, status in statuses.items()},
        )

    def remember_problems(self, rows: Sequence[Mapping[str, str]]) -> None:
        """Keep the known problems of the new status for the next reconcile, and for the next supervisor."""
        previous, self._known_problems = self._known_problems, [*rows]
        if self._known_problems == self._stored_problems:
            return
        try:
            self._world_dir.save_known_problems(rows)
            self._stored_problems = self._known_problems
        except AgentWorldError as error:  # a full disk must not hide the status that reports it
            if self._known_problems != previous:
                log.warning("failed to store the known problems, and will retry: %s", error)

    def _record_confirmations(self, observed: ObservedLocalWorld) -> None:
        lacking = {key_id: observed.lacking(key_id) for key_id in observed.membership.statements}
        if lacking != self._lacking:
            self._world_dir.save_lacking_nodes(lacking)
            self._lacking = lacking

    def _foreign_node_faults(self) -> tuple[Fault, ...]:
        """Return a fault for each polled node that reports the genesis of another world."""
        return tuple(
            (
                reasons.FOREIGN_OBJECT,
                f"{status.node_id} is running a different world, with genesis hash {status.genesis_hash}",
            )
            for status in self._poller.reachable()
            if status.genesis_hash != self._genesis_hash
        )

    def _update_reached_height(
        self, world: World, statuses: Collection[NodeStatus], directory: Directory | None
    ) -> int:
        """Return the highest block height that the world is known to have reached, and store it from time to time.

        The height normally never decreases. If the latest blocks are lost, the user can annotate the World to continue
        at the highest remaining block, and that height is returned.
        """
        stored_height = self._world_dir.reached()
        known_height = max(stored_height, reached_height(statuses, directory))
        self._reached_height = height_to_have(known_height, statuses, world.metadata.annotations)
        # Storing every height would write to the disk on every reconcile. So the height is stored only if it has
        # dropped or doubled, or if the save interval has passed.
        has_dropped = self._reached_height < stored_height
        has_doubled = self._reached_height >= 2 * stored_height
        if has_dropped or has_doubled or monotonic_ms() - self._height_saved_at_ms > HEIGHT_SAVE_INTERVAL_MS:
            self.save_reached_height()
        return self._reached_height

    def save_reached_height(self) -> None:
        """Store the highest known block height on disk. This is done periodically, and before the nodes are stopped."""
        if self._reached_height != self._world_dir.reached():
            self._world_dir.save_reached(self._reached_height)
        self._height_saved_at_ms = monotonic_ms()

    def unsigned(self, draft: Draft) -> ObservedLocalWorld:
        """Return the observed state of a world that cannot start until ``draft`` has enough signatures."""
        observation = self._observe(self.declared.topology(self._fleet.validators))
        return ObservedLocalWorld(
            topology=observation.topology,
            now_ms=observation.now_ms,
            folder=self._world_dir.folder,
            genesis=observation.genesis,
            peer_ids=observation.peer_ids,
            members_known_at=observation.members_known_at,
            unsigned=(draft,),
            statuses=observation.statuses,
        )

    def _ensure_keys_and_identities(self, topology: Topology) -> None:
        """Create any missing initial keys, network identities and validator key directories."""
        self._world_dir.create_initial_keys(topology)
        for node in topology.nodes:
            self._world_dir.identity(node.node_id)
            if (
                node.kind == "validator"
                and not (self._world_dir.node_folder(node.node_id) / "keys" / "active").exists()
            ):
                active_key_id = self._world_dir.ring(node.key).active_key_id
                self._world_dir.write_key_folder(node.node_id, self._world_dir.signers(node.key), active_key_id)

    def _update_key_backup(self, topology: Topology) -> None:
        """Update the signed and encrypted key backup that the nodes upload to the world's bucket.

        The backup is rewritten only if it has changed. If encryption is unavailable, log a warning once and continue.
        """
        previous, world_dir = self._world_dir.sealed_keys(), self._world_dir
        # Module sources could exceed the size limit of the backup. The blocks contain the built code. They also
        # contain the effect of an AgentKey, which would override later proposals if it came back without its status.
        items = [item for item in self.declared.items if not isinstance(item.resource, WorldModule | AgentKey)]
        backup = world_dir.build_key_backup([strip_to_manifest(item.manifest) for item in items], topology)
        try:
            sealed = seal(
                backup,
                topology.world.spec.backup.recipients,
                before=previous,
                now_ms=unix_ms(),
                genesis_hash=self._genesis_hash,
                signers=governance_signers(world_dir, topology),
            )
        except NotAvailable as error:
            if self._last_backup_error != str(error):
                log.warning("%s", error)
            self._last_backup_error = str(error)
        else:
            if sealed != previous:
                world_dir.save_sealed_keys(sealed)

    def _peer_ids(self, topology: Topology) -> dict[str, str]:
        return {node.name: peer_id_of(self._world_dir.identity(node.node_id).public_key) for node in topology.nodes}

    def _observe(self, topology: Topology) -> Observation:
        """Return the observed state of the world from the latest poll and the stored files.

        The status of a node with another genesis is left out. Such a node belongs to another world and may have taken
        over a port.
        """
        by_node_id = {status.node_id: status for status in self._poller.reachable()}
        by_name = {node.name: by_node_id[node.node_id] for node in topology.nodes if node.node_id in by_node_id}
        members_known_at = self._world_dir.members_known_at()
        return Observation(
            topology=topology,
            genesis=self._world_dir.genesis(),
            statuses={name: item for name, item in by_name.items() if item.genesis_hash == self._genesis_hash},
            peer_ids=self._peer_ids(topology),
            now_ms=unix_ms(),
            members_known_at=height_to_have(members_known_at, by_name.values(), topology.world.metadata.annotations),
        )

    async def _reconcile_processes(self, observed: ObservedLocalWorld) -> bool:
        """Delete the nodes that have left, write the other nodes' configurations, and start, stop or restart processes.

        Return whether a process was started or stopped, or is still due for a restart.
        """
        topology = observed.topology
        staying = [node for node in topology.nodes if not has_left(node, observed)]
        left = [node for node in topology.nodes if node not in staying]
        kept = [item.name for item in self.declared.validators if not is_surplus(topology.world, item)]
        surplus = [node.node_id for node in left if node.name not in kept and observed.membership.allows_deletions]
        planned = [node.node_id for node in topology.nodes]
        # A validator stays in the topology until it has left the membership directory. A gateway or observer drops out
        # as soon as the number of replicas is lowered.
        to_delete = surplus + [config.node_id for config in self._fleet.configs if config.node_id not in planned]
        others = [observed.statuses[node.name] for node in staying if node.name in observed.statuses]
        has_all_blocks = have_all(observed.directory, others)
        for node_id in to_delete:
            is_unused = node_id in surplus and observed.membership.has_never_joined(node_id) and has_all_blocks
            await self._fleet.remove(node_id, delete_data=is_unused or topology.world.spec.deletion_policy == "Delete")
        # The directory is stored even while our nodes are behind, because they need the latest addresses of the other
        # parties to catch up.
        if topology.party and observed.directory is not None:
            self._world_dir.save_last_directory(observed.directory)
        # The key backup comes first, because the revision in the settings says that the nodes have it.
        if topology.world.spec.backup.recipients or self._world_dir.sealed_keys().name:
            self._update_key_backup(topology)
        self._fleet.configure(topology, staying, self._world_dir.last_directory())
        to_run = [node for node in staying if not observed.is_suspended(node)]
        # A full node is never in sync, and it needs a restart to get a higher spec.storage.maxBlobBytes.
        settled = [item.node_id for item in self._poller.reachable() if item.in_sync or item.storage_state == "full"]
        postponed = [node.node_id for node in to_run if observed.restart_blocker(node)]
        return await self._fleet.run(
            to_run, may_restart=all(node.node_id in settled for node in to_run), postponed=postponed
        )


def _has_history(status: NodeStatus, *, up_to: int) -> bool:
    is_fetching = status.regaining or status.storage_missing or status.head.height < up_to
    return "storage" in status.roles and not is_fetching


def has_left(node: NodePlan, observed: ObservedLocalWorld) -> bool:
    """Return whether a validator is leaving, and no membership directory that is or may become active needs it."""
    is_running = node.name in observed.statuses
    return node.leaving and not observed.membership.needs_node(node.node_id, is_running=is_running)
