"""The supervisor process, which runs one world on this machine.

``Supervisor.run`` locks the world directory, merges the given manifests into the stored ones, and creates or fetches
the genesis. It then reconciles the world in a loop until it is asked to stop. Meanwhile, other commands reach it
through its control endpoint.

A failed reconcile is reported in the status and retried, and the nodes keep running. The supervisor exits
automatically only if its world directory is deleted, moved or replaced.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import functools
import logging
import os
import shlex
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from importlib import metadata
from pathlib import Path

from agentworld_client.access.credentials import Endpoint
from agentworld_client.access.links import add_audiences
from agentworld_client.access.projects import is_copy
from agentworld_client.governance.client import subscription_warnings
from agentworld_client.nodes.status import NodeStatus
from agentworld_control import conditions as reasons
from agentworld_control.conditions import true
from agentworld_control.health import mark_unobserved
from agentworld_control.health_checks import check_manifests, describe_unknown_keys
from agentworld_control.membership_result import MembershipResult
from agentworld_core.errors import AgentWorldError, InvalidField, NotAvailable
from agentworld_core.ledger.genesis import genesis_hash
from agentworld_core.manifests.resources import MembershipKey, World
from agentworld_core.membership.directory import is_shared
from agentworld_core.membership.drafts import Draft
from agentworld_core.membership.parties import address_warnings, addresses_of
from agentworld_core.messages import Directory, Genesis, GenesisModule, Member, manifest_of, split_modules
from agentworld_core.planning.genesis import check_shared_genesis
from agentworld_core.planning.revocations import plan_revocations
from agentworld_core.planning.topology import Topology
from agentworld_supervisor.access_secrets import claim_stored_secrets, save_access_secrets
from agentworld_supervisor.access_store import claim_access_files
from agentworld_supervisor.agent_keys import AgentKeyKeeper
from agentworld_supervisor.control_server import ControlServer
from agentworld_supervisor.copies import separate_files
from agentworld_supervisor.desired import ApplyResult, DesiredState, Outcome, merge_manifests, unsupported_fields
from agentworld_supervisor.final_backup import describe_takeover, find_backup_problem, measure_logs
from agentworld_supervisor.fleet import Fleet
from agentworld_supervisor.former_worlds import check_may_create, check_nothing_to_restore
from agentworld_supervisor.genesis_modules import load_genesis_modules
from agentworld_supervisor.instance import claim_instance, is_unclaimed_copy, renew_record
from agentworld_supervisor.limits import LimitKeeper
from agentworld_supervisor.lockfile import (
    SupervisorLock,
    SupervisorRecord,
    orphaned_supervisors,
    remove_record,
    running_copies,
    write_record,
)
from agentworld_supervisor.manifests import ConfigMap, LoadedManifest, RefusedManifests, parse_documents
from agentworld_supervisor.module_deployer import ModuleDeployer
from agentworld_supervisor.ports import is_free
from agentworld_supervisor.processes import rotate_log, terminate_supervisors
from agentworld_supervisor.reconciler import WorldReconciler
from agentworld_supervisor.share_links import ShareLinks, ShareRequest
from agentworld_supervisor.shared_genesis import fetch_pinned_genesis
from agentworld_supervisor.status import UNSIGNED_PHASE, WorldState
from agentworld_supervisor.status_builder import (
    build_status,
    build_stopping_status,
    with_conditions,
    with_findings,
    with_last_blocks,
)
from agentworld_supervisor.status_poller import StatusPoller
from agentworld_supervisor.time_control import TimeController
from agentworld_supervisor.world_dir import WorldDir, last_port
from agentworld_util.extras import libp2p_notice
from agentworld_util.os_errors import SystemRefused, as_agentworld_error

log = logging.getLogger(__name__)

RECONCILE_INTERVAL_SECONDS = 1.0
BUSY_RECONCILE_INTERVAL_SECONDS = 0.25
COPY_CHECK_INTERVAL_SECONDS = 30.0
INSTANCE_RENEWAL_INTERVAL_SECONDS = 30.0
OUTPUT_FILE = "supervisor.out"
"""The file in the world directory that receives the output of a supervisor that runs in the background."""


class Supervisor:
    """Runs one world on this machine: starts its nodes, reconciles them with the manifests, and publishes its status.

    ``folder`` is the world directory. ``on_state`` is called with the status after each reconcile. ``port`` is the port
    for clients, and has two special values:

    - None selects the port of the previous run, or else that of the World's gateway service.
    - 0 selects the port of the previous run if it is free, or else any free port.
    """

    def __init__(
        self,
        folder: Path,
        *,
        port: int | None = None,
        on_state: Callable[[WorldState], None] = lambda _state: None,
    ):
        self._world_dir = WorldDir(folder)
        self._lock = SupervisorLock(self._world_dir.folder)
        self._port = port
        self.time = TimeController(self._world_dir.folder)
        self._on_state = on_state
        self._stopping = asyncio.Event()
        self._skips_takeover = False
        self._wake = asyncio.Event()
        self._poller = StatusPoller(self._world_dir.folder)
        self._declared = DesiredState(())
        self._modules = ModuleDeployer(self._world_dir, lambda: self._declared)
        self._limits = LimitKeeper(self._world_dir, lambda: self._declared)
        self._agent_keys = AgentKeyKeeper(self._world_dir, lambda: self._declared)
        self._directory: Directory | None = None
        self._membership = MembershipResult()
        self._copy_warnings: list[str] = []
        self._next_copy_check_at = 0.0
        self._instance_renewed_at = time.monotonic()
        self.state = WorldState(world="", world_id="", genesis_hash="", gateway="", data=str(self._world_dir.folder))
        self.backup_problem = ""
        """What the bucket lacks, once the nodes have stopped."""
        self._fleet: Fleet | None = None
        self._share_links = ShareLinks(self._world_dir.folder, self.gateway_endpoint)
        self._share_lock = asyncio.Lock()
        self._reconciler: WorldReconciler | None = None

    @functools.cached_property
    def _version(self) -> str:
        return metadata.version("agent-world")  # cached, because this parses a file

    def gateway_endpoint(self) -> Endpoint:
        """Return the endpoint at which the supervisor reaches the gateway. Raise NotAvailable before ``run``."""
        if self._fleet is None:
            raise NotAvailable("the world has not started yet", remedy="try again in a few seconds")
        return self._fleet.gateway_endpoint()

    async def share(self, request: ShareRequest) -> None:
        """Start, change or stop sharing the world with guests, and put the current share links into ``state``."""
        async with self._share_lock:
            try:
                await self._share_links.apply(request)
                if not request.off:
                    # `dev` deploys without the supervisor, whose last poll may be older than the rules.
                    self._note_secrets(await self._poller.fetch_latest())
                if request.renew and self._reconciler is not None:
                    await self._reconciler.revoke_tickets()
            finally:
                self._publish_links()

    def _note_secrets(self, statuses: Iterable[NodeStatus]) -> None:
        if any(module.hides for status in statuses for module in status.modules or ()):
            self._share_links.remember_secrets()
            self.state = dataclasses.replace(self.state, may_have_secrets=True)

    def _publish_links(self) -> None:
        """Put the share links into ``state``. The players' link names the audiences whose tokens clients may send."""
        links = dict(self._share_links.links)
        if links and (players := self._declared.world.spec.gateway.players):
            links["player"] = add_audiences(links["player"], [entry.audience for entry in players.all_issuers])
        self.state = dataclasses.replace(self.state, shared=links)

    def revoke_tokens(self, agent_ids: Sequence[str]) -> int:
        """Revoke the player tokens that these agents have so far, and return the serial of the stored revocation."""
        plan = None if self._reconciler is None else self._reconciler.update_access(revoke=agent_ids)
        if plan is None or plan.policy.revocations is None:
            raise NotAvailable("the world accepts no player tokens", remedy="check `agentworld status`")
        self._wake.set()
        return plan.policy.revocations.serial

    def stop(self, *, skip_takeover: bool = False) -> None:
        """Request a graceful shutdown.

        A world with blocks that its bucket lacks first takes over the backup, until a call sets ``skip_takeover``.
        """
        if skip_takeover:
            self._skips_takeover = True
        self._stopping.set()
        self._wake.set()

    @property
    def has_failed_to_back_up(self) -> bool:
        """Whether the stop has left blocks out of the bucket, and the user has not accepted that."""
        return bool(self.backup_problem) and not self._skips_takeover

    def interrupt(self) -> None:
        """Handle SIGINT or SIGTERM. The second signal skips the takeover of the backup."""
        self.stop(skip_takeover=self._stopping.is_set())

    async def run(
        self,
        manifests: Sequence[LoadedManifest],
        *,
        config_maps: Sequence[ConfigMap] = (),
        secrets: Mapping[str, bytes] | None = None,
        ready: Callable[[ApplyResult], None] = lambda _applied: None,
        share: ShareRequest | None = None,
    ) -> None:
        """Apply the manifests and run the world until ``stop`` is called and all of its processes have exited.

        Raise an AgentWorldError, before any node starts, if the world cannot run. ``config_maps`` may contain the
        modules of a new world's genesis. ``secrets`` may contain its certificate and tokens, as in ``ManifestSet``.
        ``ready`` is called once, when the world has its genesis and its processes are about to start.
        """
        # A previous supervisor may still be running although its directory at this path was deleted. It must exit
        # first, because its nodes occupy the ports.
        await terminate_supervisors(orphaned_supervisors(self._world_dir.folder))
        self._world_dir.prepare()
        self._lock.acquire()
        control = ControlServer(self)
        try:
            self._declared, outcomes = self._merge(manifests)
            modules = self._genesis_modules(self._declared, config_maps)
            await check_nothing_to_restore(self._declared.world, self._world_dir, secrets=secrets or {})
            fleet = self._fleet = self._create_fleet(self._declared)
            for node_id in await fleet.terminate_leftovers():
                log.warning("stopped node %s, which a previous supervisor had left running", node_id)
            fleet.check_entry_port()
            self._claim_world_dir(fleet)
            if self._load_stored_state(manifests) is None:
                self._modules.forget_undeclared()  # A lost manifest must not deactivate its module.
            claim_stored_secrets(self._world_dir)
            self._world_dir.save_manifests(self._declared.manifests())
            await self._ensure_shared_genesis(self._declared.topology())
            save_access_secrets(self._world_dir, self._declared.world.spec, secrets or {})
            reconciler = self._reconciler = WorldReconciler(self._world_dir, fleet, self._poller, self._declared)
            genesis = reconciler.initialize(modules)
            if isinstance(genesis, Draft):
                signed = await self._wait_for_signatures(reconciler, fleet, modules, control)
                if signed is None:
                    return
                genesis = signed
            self.state = dataclasses.replace(
                self.state,
                world=self._declared.world.name,
                world_id=genesis.world_id,
                genesis_hash=genesis_hash(genesis),
                gateway=fleet.gateway_url,
                access=reconciler.describe_access(reconciler.update_access()),
            )
            if share is not None:
                await self.share(share)
            ready(ApplyResult(outcomes, self._notices(self._declared, manifests)))
            await self._run_world(reconciler, fleet, control)
        finally:
            await control.stop()
            await self._share_links.close()
            self._lock.release()

    def _claim_world_dir(self, fleet: Fleet) -> None:
        """Give the nodes their instance, and separate a copy from its original."""
        folder, topology = self._world_dir.folder, self._declared.topology()
        claim_access_files(folder)
        if is_unclaimed_copy(folder):  # The claim comes afterwards, so that a crash repeats these steps.
            separate_files(self._world_dir)
            fleet.replace_ports()
        fleet.instance = claim_instance(folder, topology.party)
        if fleet.instance.is_restored:
            fleet.check_announced_ports(topology)

    async def _wait_for_signatures(
        self, reconciler: WorldReconciler, fleet: Fleet, modules: Sequence[GenesisModule], control: ControlServer
    ) -> Genesis | None:
        """Wait until the holders of offline governance keys have signed the document that the world needs to start.

        That is its genesis or, for a restored world, the membership directory with new validator keys. The control
        endpoint runs meanwhile, and the status names the missing signatures.

        Return the genesis, or None if the supervisor is asked to stop first.
        """
        initial_state = dataclasses.replace(self.state, world=self._declared.world.name, gateway=fleet.gateway_url)
        self.state = initial_state
        self._on_state(initial_state)
        url = await control.start()
        while not self._stopping.is_set():
            self._wake.clear()
            reconciler.declared = self._declared
            genesis = reconciler.initialize(modules)
            if isinstance(genesis, Genesis):
                self.state = initial_state
                return genesis
            state = with_findings(self.state, reconciler.unsigned(genesis))
            self.state = dataclasses.replace(state, phase=UNSIGNED_PHASE)
            self._on_state(self.state)
            self._publish_record(control, url)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(RECONCILE_INTERVAL_SECONDS):
                    await self._wake.wait()
        remove_record(self._world_dir.folder)
        return None

    def preview(self, manifests: Sequence[LoadedManifest], *, config_maps: Sequence[ConfigMap] = ()) -> ApplyResult:
        """Validate the manifests and the port as ``run`` does, and return the changes that ``run`` would apply.

        Raise the errors that ``run`` would raise for them. Nothing is written or started.
        """
        declared, outcomes = self._merge(manifests)
        self._genesis_modules(declared, config_maps)
        self._create_fleet(declared).check_entry_port()
        return ApplyResult(outcomes, self._notices(declared, manifests))

    def apply(self, manifests: Sequence[LoadedManifest], *, dry_run: bool = False, prune: bool = False) -> ApplyResult:
        """Merge manifests into the desired state, store it and trigger a reconcile. With ``dry_run``, only validate.

        With ``prune``, all other WorldModules and AgentKeys are removed. If the manifests are rejected, raise
        RefusedManifests or InvalidField and change nothing.
        """
        declared, outcomes = self._merge(manifests, prune=prune)
        applied = ApplyResult(outcomes, self._notices(declared, manifests))
        if not dry_run:
            self._world_dir.save_manifests(declared.manifests())
            self._declared = declared
            self._publish_links()
            self.state = self._with_resources(dataclasses.replace(self.state, settled=False))
            self._wake.set()
        return applied

    def _with_resources(self, state: WorldState) -> WorldState:
        state = self._agent_keys.with_agent_keys(self._modules.with_modules(self._limits.with_limits(state)))
        return dataclasses.replace(state, may_have_secrets=state.may_have_secrets or self._share_links.has_had_secrets)

    def _merge(
        self, manifests: Sequence[LoadedManifest], *, prune: bool = False
    ) -> tuple[DesiredState, tuple[Outcome, ...]]:
        """Return the current or stored desired state with these manifests merged in, and the outcome for each of them.

        Raise RefusedManifests or InvalidField if the result is invalid or does not match the stored genesis.
        """
        genesis = self._world_dir.genesis()
        current = self._declared if self._declared.items else self._load_stored_state(manifests)
        has_world = any(isinstance(item.resource, World) for item in manifests)
        if genesis is None and has_world and current is not None and current.world.spec.join is not None:
            # The stored manifests were only written for a party card and name no world yet, so the new World replaces
            # them.
            current = None
        signing_keys: dict[str, str] = {}
        directory = self._directory
        if genesis is not None:
            validator_ids = [config.node_id for config in self._world_dir.node_configs() if "validator" in config.roles]
            if current is not None:
                topology = current.topology(validator_ids)
                signing_keys = {node.name: node.key for node in topology.nodes if node.node_id in validator_ids}
                directory = directory or _planned_directory(genesis.directory, topology)
            else:
                # The stored manifests are lost. The validators and their keys are inferred from the node directories
                # instead, so that the new manifests cannot remove them unnoticed.
                signing_keys = {
                    name: key for name in validator_ids if (key := self._world_dir.signing_key_name(name)) is not None
                }
                members = [Member(member_id=name, peer_id="", keys=(), weight=1, roles=()) for name in validator_ids]
                directory = dataclasses.replace(genesis.directory, members=tuple(members))
        declared, outcomes = merge_manifests(
            current,
            manifests,
            has_genesis=genesis is not None,
            signing_keys=signing_keys,
            directory=directory,
            unknown_key_ids=(*self._membership.revocations.unknown, *self._membership.archived_key_ids),
            prune=prune,
        )
        if genesis is None:
            check_may_create(declared.world)
        if genesis is not None and is_shared(genesis.directory) and declared.world.spec.join is None:
            remedy = f"set it to genesisHash: {genesis_hash(genesis)}"
            raise InvalidField(
                "is required because this directory belongs to a party of a shared world",
                field="spec.join",
                remedy=remedy,
            )
        if genesis is not None and declared.world.spec.world_id != genesis.world_id:
            raise InvalidField(
                f"contains the world {genesis.world_id}, but the manifests describe a different world",
                field="--data",
                value=self._world_dir.folder,
                remedy=f"pass the manifests of {genesis.world_id} with -f, or specify another directory",
            )
        return declared, tuple(outcomes)

    def _load_stored_state(self, manifests: Sequence[LoadedManifest]) -> DesiredState | None:
        """Return the desired state that is stored in the world directory, or None if there is none.

        An invalid stored state is ignored with a warning if ``manifests`` include a World. Otherwise its error is
        raised.
        """
        path = self._world_dir.folder / "world.json"
        try:
            stored = self._world_dir.manifests()
            return DesiredState(parse_documents((str(path), item) for item in stored).manifests) if stored else None
        except (InvalidField, RefusedManifests) as error:
            if not any(isinstance(item.resource, World) for item in manifests):
                raise
            log.warning("replacing the stored manifests with the supplied manifests: %s", error)
            return None

    def _genesis_modules(self, declared: DesiredState, config_maps: Sequence[ConfigMap]) -> tuple[GenesisModule, ...]:
        """Return the modules and initial state for a new world's genesis, or nothing if the genesis already exists.

        Raise RefusedManifests if they are missing or invalid.
        """
        world = next(item for item in declared.items if isinstance(item.resource, World))
        return load_genesis_modules(world, config_maps) if self._world_dir.genesis() is None else ()

    async def _ensure_shared_genesis(self, topology: Topology) -> None:
        """Fetch and store the genesis that ``spec.join`` pins, if this is a party of a shared world that has none yet.

        Raise an AgentWorldError if the fetched or stored genesis does not match the manifest.
        """
        spec, stored = topology.world.spec, self._world_dir.genesis()
        if spec.join is not None:
            self._world_dir.create_initial_keys(topology)
            genesis = stored or await fetch_pinned_genesis(self._world_dir, topology)
            check_shared_genesis(genesis, world_id=spec.world_id, pinned=spec.join.genesis_hash)
            if stored is None:
                self._world_dir.save_genesis(genesis)

    def _notices(self, declared: DesiredState, manifests: Sequence[LoadedManifest]) -> tuple[str, ...]:
        """Return the warnings to show for the applied manifests, such as ignored fields and unknown revoked key IDs."""
        genesis = self._world_dir.genesis()
        notices = unsupported_fields(*(item.resource for item in manifests))
        if any(isinstance(item.resource, World) for item in manifests):
            notices += [f"{item.reason}: {item.message}" for item in check_manifests(declared.topology(), genesis)]
            notices += self._warn_of_addresses(declared.topology())
            restore = declared.world.spec.restore
            if genesis and restore and restore.genesis_hash not in ("", genesis_hash(genesis)):
                notices.append(
                    f"{reasons.GENESIS_MISMATCH}: spec.restore.genesisHash differs from {genesis_hash(genesis)}, the"
                    " world in this directory. Correct the field, or restore the declared world into another directory"
                )
            modules = [manifest_of(item, "module") for item in split_modules(genesis.modules)[0]] if genesis else []
            notices += [f"module {item['path']}: {item['message']}" for item in subscription_warnings(modules)]
        if declared.world.spec.network.libp2p and (install_hint := libp2p_notice()):
            warning = "programs that use libp2p cannot connect to this world"
            notices.append(f"{warning}. If there are none, remove spec.network.libp2p. Otherwise: {install_hint}")
        keys = [item.resource for item in manifests if isinstance(item.resource, MembershipKey)]
        if keys and self._directory is not None:
            created_key_ids = [
                item.key_id for key in declared.topology().keys for item in self._world_dir.ring(key.name).generations
            ]
            history, party = self._membership.history, declared.topology().party
            created_key_ids += [key_id for key_id in history.key_ids if history.has_used(party, key_id)]
            unknown = plan_revocations(
                keys,
                self._directory,
                self._world_dir.signed().revocations,
                own_key_ids=created_key_ids,
                omitted=history.omitted,
            ).unknown
            if unknown:
                notices.append(f"{reasons.UNKNOWN_KEY}: {describe_unknown_keys(unknown)}")
        return tuple(notices)

    def _warn_of_addresses(self, topology: Topology) -> list[str]:
        """Return a warning for each address in ``spec.join.addresses`` that the other parties cannot dial."""
        own = {node.node_id: node.address for node in topology.members if node.address}
        listed = {} if self._directory is None else addresses_of(self._directory)
        warnings = address_warnings(listed | own)
        return [warnings[node_id] for node_id in own if node_id in warnings]

    def _create_fleet(self, declared: DesiredState) -> Fleet:
        """Create the manager of the node processes, and choose the port for clients.

        If no port was requested, use that of the previous run, or else that of the World's gateway service. For port 0,
        prefer that of the previous run if it is free, unless that was a run of this copy's original.
        """
        port, previous_port = self._port, last_port(self._world_dir.folder, declared.world.name)
        if port is None:
            port = previous_port or declared.world.spec.gateway.service.port
        elif port == 0 and previous_port and is_free(previous_port) and not is_unclaimed_copy(self._world_dir.folder):
            port = previous_port
        return Fleet(self._world_dir, entry_port=port)

    async def _run_world(self, reconciler: WorldReconciler, fleet: Fleet, control: ControlServer) -> None:
        """Reconcile in a loop until a stop is requested or the world directory disappears, then stop all nodes."""
        try:
            url = await control.start()
            with contextlib.suppress(OSError):  # the reconcile reports a full disk
                # Nodes that find a time control file trust each other's clocks, which is unsafe in a shared world.
                if self._declared.world.spec.join is None:
                    self.time.reset(url)
            while not self._stopping.is_set():
                self._wake.clear()
                await self._check_world_dir(fleet)
                busy = await self._reconcile(reconciler, fleet)
                self._agent_keys.start_pass(self.state)
                self._limits.start_pass(self.state)
                self._modules.start_pass(self.state)
                self._on_state(self.state)
                with contextlib.suppress(OSError):  # the reconcile reports a full disk
                    self._publish_record(control, url)
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(BUSY_RECONCILE_INTERVAL_SECONDS if busy else RECONCILE_INTERVAL_SECONDS):
                        await self._wake.wait()
        finally:
            self.state = build_stopping_status(self.state, fleet)
            self._on_state(self.state)
            try:
                if self._lock.is_held():  # otherwise the path leads nowhere, or to another world
                    reconciler.save_reached_height()
            except AgentWorldError as error:  # a full disk must not prevent the shutdown
                log.warning("failed to save the height of the world: %s", error)
            await self._agent_keys.close()
            await self._limits.close()
            await self._modules.close()
            log_sizes = measure_logs(self._world_dir.folder)
            try:
                if self._stopping.is_set() and self._lock.is_held():
                    await self._take_over_backup(fleet)
            finally:
                await fleet.stop()
            if self._lock.is_held():
                self.backup_problem = find_backup_problem(self._world_dir.folder, log_sizes)
                renew_record(self._world_dir.folder, fleet.instance)
                remove_record(self._world_dir.folder)
                self.time.delete_file()
            await self._poller.close()

    async def _take_over_backup(self, fleet: Fleet) -> None:
        """If nodes have blocks that only a takeover gets into the bucket, say so, and wait until they have exited."""
        if self._declared.world.spec.storage.object_store is None or self._skips_takeover:
            return
        await self._poller.poll(fleet.configs)
        candidates = [status.node_id for status in self._poller.reachable() if status.bucket_needs_takeover]
        if not candidates:
            return
        note = describe_takeover(self._world_dir.folder)
        self.state = dataclasses.replace(with_last_blocks(self.state, self._poller), notes=(note,))
        self._on_state(self.state)
        takeover = asyncio.create_task(fleet.stop_after_takeover(candidates))
        try:
            while not (takeover.done() or self._skips_takeover):
                await asyncio.wait([takeover], timeout=BUSY_RECONCILE_INTERVAL_SECONDS)
                self.state = build_stopping_status(self.state, fleet)  # the other nodes exit long before
            if takeover.done():
                takeover.result()
        finally:
            takeover.cancel()

    async def _check_world_dir(self, fleet: Fleet) -> None:
        """Raise WorldDirDeleted if the world directory has been deleted, moved or replaced.

        If only single files are missing, recreate the lock file and the stored manifests. The record of the instance is
        renewed regularly.
        """
        node_ids = [config.node_id for config in fleet.configs]
        if not self._lock.is_held() or not self._world_dir.has_required_files(node_ids):
            # A recursive deletion may still be in progress. Wait for it, so that we do not recreate files in a
            # directory that is being deleted.
            await asyncio.sleep(RECONCILE_INTERVAL_SECONDS)
            self._lock.check(self._world_dir.genesis_file)
            with contextlib.suppress(SystemRefused):  # the reconcile reports a full disk
                self._world_dir.save_manifests(self._declared.manifests())
        if time.monotonic() - self._instance_renewed_at >= INSTANCE_RENEWAL_INTERVAL_SECONDS:
            self._instance_renewed_at = time.monotonic()
            renew_record(self._world_dir.folder, fleet.instance)

    async def _reconcile(self, reconciler: WorldReconciler, fleet: Fleet) -> bool:
        """Run one reconcile, update ``state``, and return whether the next reconcile should follow soon.

        An exception is reported as a Degraded condition and not raised, so that it never stops the world.
        """
        reconciler.declared = self._declared
        try:
            await fleet.rotate_logs()
            rotate_log(self._world_dir.folder / OUTPUT_FILE)
            result = await reconciler.run_once()
            self._note_secrets(result.observed.statuses.values())
            copy_faults = tuple((reasons.WORLD_COPIED, warning) for warning in await self._find_running_copies())
        except Exception as error:
            cause = as_agentworld_error(error, "reconciliation failed", path=self._world_dir.folder)
            fault = true(reasons.DEGRADED, reasons.SUPERVISOR_FAILED, f"the supervisor cannot continue: {cause}")
            problems = (f"{fault.reason}: {fault.message}",)
            if problems != self.state.problems:
                log.exception("failed to reconcile the world")
            previous_conditions = {row["type"]: row for row in self.state.conditions}
            state = with_conditions(self.state, [fault, *mark_unobserved(previous_conditions, fault.reason)])
            self.state = dataclasses.replace(state, problems=problems, settled=False)
            return False
        membership = result.observed.membership
        self._directory = membership.directory or self._directory
        self._membership = membership
        self.state = build_status(result, fleet, self._poller, base=self.state, other_faults=copy_faults)
        reconciler.remember_problems(self.state.known_problems)
        if reconciler.declared is not self._declared:
            # New manifests were applied during this reconcile, so its result does not reflect them yet.
            self.state = dataclasses.replace(self.state, settled=False)
        is_busy = result.acted or not self.state.settled
        self._modules.observe(result.observed)
        self.state = self._with_resources(self.state)
        return is_busy or self.state.count_progressing() > 0

    async def _find_running_copies(self) -> list[str]:
        """Return a warning for each copy of this world's directory that another supervisor on this machine is running.

        The search is repeated only every 30 seconds, and its result is cached in between.
        """
        now = time.monotonic()
        if now >= self._next_copy_check_at:
            self._next_copy_check_at = now + COPY_CHECK_INTERVAL_SECONDS
            # Copies are recognized by an identical file.
            topology = self._declared.topology()
            if topology.party:
                # The other parties of a shared world have the same genesis, but different network identities.
                marker = f"keys/identities/{topology.members[0].node_id}.copy"
            else:
                marker = self._world_dir.genesis_file.name
            copies = await asyncio.to_thread(running_copies, self._world_dir.folder, marker)
            self._copy_warnings = [_describe_copy(self._world_dir.folder, folder, pid) for pid, folder in copies]
        return self._copy_warnings

    def _publish_record(self, control: ControlServer, url: str) -> None:
        """Write ``supervisor.json``, which tells other commands the URL and token of the control endpoint."""
        record = SupervisorRecord(
            pid=os.getpid(),
            url=url,
            token=control.token,
            world=self.state.world,
            gateway=self.state.gateway,
            version=self._version,
        )
        write_record(self._world_dir.folder, record)


def _describe_copy(own: Path, other: Path, pid: int) -> str:
    """Describe another directory that runs the same world. The remedy never names one that may be the original."""
    copies = [folder for folder in (own, other) if is_copy(folder)]
    target = shlex.quote(str(copies[0])) if len(copies) == 1 else "DIR"
    subject = "the original" if copies == [own] else "a copy"
    return (
        f"{subject} of this world is running in {other} (process {pid}). Both sign with the same keys, and their"
        f" histories diverge; stop the copy with `agentworld down --data {target} --skip-takeover`"
    )


def _planned_directory(directory: Directory, topology: Topology) -> Directory:
    """Return a copy of a membership directory with the members and fault model that the topology plans.

    It stands in for the active directory when manifests are validated before any node has reported one.
    """
    members = [
        Member(member_id=node.node_id, peer_id="", keys=(), weight=node.weight, roles=node.roles)
        for node in topology.members
    ]
    fault_model = topology.world.spec.consensus.fault_model
    return dataclasses.replace(directory, members=tuple(members), fault_model=fault_model)
