"""The supervisor process, which runs one world on this machine.

``Supervisor.run`` locks the world directory, merges the given manifests into the stored ones, and creates or fetches
the genesis. It then reconciles the world in a loop until it is asked to stop. Meanwhile, other commands reach it
through its control endpoint.

A failed reconcile is reported in the status and retried, and the nodes keep running. The supervisor exits by itself
only if its world directory is deleted, moved or replaced.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import logging
import os
import shlex
import time
from collections.abc import Callable, Sequence
from importlib import metadata
from pathlib import Path

from agentworld_client.governance import subscription_warnings
from agentworld_client.util.clock import unix_ms
from agentworld_client.util.extras import libp2p_notice
from agentworld_client.util.os_errors import SystemRefused, as_agentworld_error
from agentworld_control import conditions as reasons
from agentworld_control.conditions import serialize_conditions, true
from agentworld_control.health import mark_unobserved
from agentworld_control.health_checks import check_manifests, describe_unknown_keys
from agentworld_core.errors import InvalidField
from agentworld_core.ledger.genesis import genesis_hash
from agentworld_core.manifests.resources import MembershipKey, World
from agentworld_core.membership.directory import is_shared
from agentworld_core.membership.drafts import Draft
from agentworld_core.membership.parties import address_warnings, addresses_of
from agentworld_core.messages import Directory, Genesis, GenesisModule, Member, manifest_of, split_modules
from agentworld_core.planning.genesis import check_shared_genesis
from agentworld_core.planning.membership import plan_revocations
from agentworld_core.planning.topology import Topology
from agentworld_node.supervisor.control_server import ControlServer
from agentworld_node.supervisor.desired import Applied, DesiredState, Outcome, declare, unsupported_fields
from agentworld_node.supervisor.fleet import Fleet
from agentworld_node.supervisor.genesis_modules import first_modules
from agentworld_node.supervisor.lockfile import (
    Lock,
    SupervisorRecord,
    orphans,
    remove_record,
    running_copies,
    write_record,
)
from agentworld_node.supervisor.manifests import ConfigMap, Given, RefusedManifests, parse_documents
from agentworld_node.supervisor.ports import is_free
from agentworld_node.supervisor.processes import bound_log, end_supervisors
from agentworld_node.supervisor.reconciler import WorldDriver
from agentworld_node.supervisor.share_links import Invitations, Wish
from agentworld_node.supervisor.shared_genesis import pinned_genesis
from agentworld_node.supervisor.status import UNSIGNED_PHASE, WorldState
from agentworld_node.supervisor.status_builder import summarize, with_findings
from agentworld_node.supervisor.status_poller import StatusPoller
from agentworld_node.supervisor.time_control import TimeKeeper
from agentworld_node.supervisor.world_dir import WorldFolder, last_port

log = logging.getLogger(__name__)

PASS_SECONDS = 1.0
BUSY_PASS_SECONDS = 0.25
COPIES_SECONDS = 30.0
OUT = "supervisor.out"
"""The file in the world directory that receives the output of a supervisor that runs in the background."""


class Supervisor:
    """Runs one world on this machine: starts its nodes, reconciles them with the manifests, and publishes its status.

    ``folder`` is the world directory. ``port`` is the port for clients. With None, it is the port of the previous run,
    or else that of the World's gateway service; with 0, it is the previous port if that is free, or else any free one.
    ``on_state`` is called with the status after each reconcile.
    """

    def __init__(
        self,
        folder: Path,
        *,
        port: int | None = None,
        on_state: Callable[[WorldState], None] = lambda _state: None,
    ):
        self._home = WorldFolder(folder)
        self._lock = Lock(self._home.folder)
        self._port = port
        self.time = TimeKeeper(self._home.folder)
        self._on_state = on_state
        self._stopping = asyncio.Event()
        self._wake = asyncio.Event()
        self._poller = StatusPoller()
        self._declared = DesiredState(())
        self._directory: Directory | None = None
        self._unknown_key_ids: tuple[str, ...] = ()
        self._copied: list[str] = []
        self._next_look = 0.0
        self.state = WorldState(world="", world_id="", genesis_hash="", gateway="", data=str(self._home.folder))
        self._invitations = Invitations(self._home.folder, lambda: self.state.gateway)
        self._sharing = asyncio.Lock()

    async def share(self, wish: Wish) -> None:
        """Start, change or stop sharing the world with guests, and put the current share links into ``state``."""
        async with self._sharing:
            try:
                await self._invitations.follow(wish)
            finally:
                self.state = dataclasses.replace(self.state, shared=self._invitations.links)

    def stop(self) -> None:
        """Request a graceful shutdown. Further calls have no effect."""
        self._stopping.set()
        self._wake.set()

    async def run(
        self,
        given: Sequence[Given],
        *,
        config_maps: Sequence[ConfigMap] = (),
        ready: Callable[[Applied], None] = lambda _applied: None,
        share: Wish | None = None,
    ) -> None:
        """Apply the manifests and run the world until ``stop`` is called and all of its processes have exited.

        Raise an AgentWorldError, before any node starts, if the world cannot run. ``config_maps`` may contain the
        modules of a new world's genesis. ``ready`` is called once, when the world has its genesis and its processes are
        about to start.
        """
        # A previous supervisor may still be running although its directory at this path was deleted. It must exit
        # first, because its nodes occupy the ports.
        await end_supervisors(orphans(self._home.folder))
        self._home.prepare()
        self._lock.acquire()
        control = ControlServer(self)
        try:
            # A supervisor that was killed has left a record with a URL at which nothing listens.
            remove_record(self._home.folder)
            self._declared, outcomes = self._merge(given)
            modules = self._first_modules(self._declared, config_maps)
            fleet = self._new_fleet(self._declared)
            for node_id in await fleet.end_leftovers():
                log.warning("ended node %s, which an earlier supervisor had left behind", node_id)
            fleet.check_entry_port()
            self._home.save_manifests(self._declared.manifests())
            await self._take_genesis(self._declared.topology())
            driver = WorldDriver(self._home, fleet, self._poller, self._declared)
            genesis = driver.found(modules)
            if isinstance(genesis, Draft):
                signed = await self._until_signed(driver, fleet, modules, control)
                if signed is None:
                    return
                genesis = signed
            self.state = dataclasses.replace(
                self.state,
                world=self._declared.world.name,
                world_id=genesis.world_id,
                genesis_hash=genesis_hash(genesis),
                gateway=fleet.gateway_url,
            )
            if share is not None:
                await self.share(share)
            ready(Applied(outcomes, self._notices(self._declared, given)))
            await self._run_world(driver, fleet, control)
        finally:
            await control.stop()
            await self._invitations.close()
            self._lock.release()

    async def _until_signed(
        self, driver: WorldDriver, fleet: Fleet, modules: Sequence[GenesisModule], control: ControlServer
    ) -> Genesis | None:
        """Wait until the genesis or rekey draft has enough signatures, and return the genesis.

        The control endpoint runs meanwhile, and the status names the missing signatures. Return None if the supervisor
        is asked to stop first.
        """
        before = dataclasses.replace(self.state, world=self._declared.world.name, gateway=fleet.gateway_url)
        self.state = before
        self._on_state(before)
        url = await control.start()
        while not self._stopping.is_set():
            self._wake.clear()
            driver.declared = self._declared
            genesis = driver.found(modules)
            if isinstance(genesis, Genesis):
                self.state = before
                return genesis
            state = with_findings(self.state, driver.unsigned(genesis))
            self.state = dataclasses.replace(state, phase=UNSIGNED_PHASE)
            self._on_state(self.state)
            self._say_where(control, url)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(PASS_SECONDS):
                    await self._wake.wait()
        remove_record(self._home.folder)
        return None

    def preview(self, given: Sequence[Given], *, config_maps: Sequence[ConfigMap] = ()) -> Applied:
        """Validate the manifests and the port as ``run`` does, and return the changes that ``run`` would apply.

        Raise the errors that ``run`` would raise for them. Nothing is written or started.
        """
        declared, outcomes = self._merge(given)
        self._first_modules(declared, config_maps)
        self._new_fleet(declared).check_entry_port()
        return Applied(outcomes, self._notices(declared, given))

    def apply(self, given: Sequence[Given], *, dry_run: bool = False) -> Applied:
        """Merge manifests into the desired state, store it and trigger a reconcile. With ``dry_run``, only validate.

        If the manifests are rejected, raise RefusedManifests or InvalidField and change nothing.
        """
        declared, outcomes = self._merge(given)
        applied = Applied(outcomes, self._notices(declared, given))
        if not dry_run:
            self._home.save_manifests(declared.manifests())
            self._declared = declared
            self.state = dataclasses.replace(self.state, settled=False)
            self._wake.set()
        return applied

    def _merge(self, given: Sequence[Given]) -> tuple[DesiredState, tuple[Outcome, ...]]:
        """Return the current or stored desired state with these manifests merged in, and the outcome for each of them.

        Raise RefusedManifests or InvalidField if the result is invalid or does not match the stored genesis.
        """
        genesis = self._home.genesis()
        before = self._declared if self._declared.items else self._stored(given)
        has_world = any(isinstance(item.resource, World) for item in given)
        if genesis is None and has_world and before is not None and before.world.spec.join is not None:
            # The stored manifests were only written for a party card and name no world yet, so the new World replaces
            # them.
            before = None
        signing: dict[str, str] = {}
        directory = self._directory
        if genesis is not None:
            existing = [config.node_id for config in self._home.node_configs() if "validator" in config.roles]
            if before is not None:
                topology = before.topology(existing)
                signing = {node.name: node.key for node in topology.nodes if node.node_id in existing}
                directory = directory or _expected(genesis.directory, topology)
            else:
                # The stored manifests are lost. The validators and their keys are inferred from the node directories
                # instead, so that the new manifests cannot remove them unnoticed.
                signing = {name: key for name in existing if (key := self._home.signs_with(name)) is not None}
                members = [Member(member_id=name, peer_id="", keys=(), weight=1, roles=()) for name in existing]
                directory = dataclasses.replace(genesis.directory, members=tuple(members))
        declared, outcomes = declare(
            before,
            given,
            settled=genesis is not None,
            signing_keys=signing,
            directory=directory,
            unknown_key_ids=self._unknown_key_ids,
        )
        if genesis is None and declared.world.spec.restore is not None:
            remedy = "run `agentworld restore` with the bucket and these manifests, and then `agentworld up`"
            raise InvalidField("counts on Kubernetes; here a command does it", field="spec.restore", remedy=remedy)
        if genesis is not None and is_shared(genesis.directory) and declared.world.spec.join is None:
            remedy = f"give it with genesisHash: {genesis_hash(genesis)}"
            raise InvalidField(
                "is required: this folder is a party of a shared world", field="spec.join", remedy=remedy
            )
        if genesis is not None and declared.world.spec.world_id != genesis.world_id:
            raise InvalidField(
                f"holds the world {genesis.world_id}, and the manifests are of another",
                field="--data",
                value=self._home.folder,
                remedy=f"give those of {genesis.world_id} with -f, or name another folder",
            )
        return declared, tuple(outcomes)

    def _stored(self, given: Sequence[Given]) -> DesiredState | None:
        """Return the desired state that is stored in the world directory, or None if there is none.

        An invalid stored state is ignored with a warning if ``manifests`` include a World. Otherwise its error is
        raised.
        """
        path = self._home.folder / "world.json"
        try:
            stored = self._home.manifests()
            return DesiredState(parse_documents((str(path), item) for item in stored).given) if stored else None
        except (InvalidField, RefusedManifests) as error:
            if not any(isinstance(item.resource, World) for item in given):
                raise
            log.warning("%s; the manifests that were given take its place", error)
            return None

    def _first_modules(self, declared: DesiredState, config_maps: Sequence[ConfigMap]) -> tuple[GenesisModule, ...]:
        """Return the modules and initial state for a new world's genesis, or nothing if the genesis already exists.

        Raise RefusedManifests if they are missing or invalid.
        """
        world = next(item for item in declared.items if isinstance(item.resource, World))
        return first_modules(world, config_maps) if self._home.genesis() is None else ()

    async def _take_genesis(self, topology: Topology) -> None:
        """Fetch and store the genesis that ``spec.join`` pins, if this is a party of a shared world that has none yet.

        Raise an AgentWorldError if the fetched or stored genesis does not match the manifest.
        """
        spec, stored = topology.world.spec, self._home.genesis()
        if spec.join is not None:
            self._home.make_first_keys(topology)
            genesis = stored or await pinned_genesis(self._home, topology)
            check_shared_genesis(genesis, world_id=spec.world_id, pinned=spec.join.genesis_hash)
            if stored is None:
                self._home.save_genesis(genesis)

    def _notices(self, declared: DesiredState, given: Sequence[Given]) -> tuple[str, ...]:
        """Return the warnings to show for the applied manifests, such as ignored fields and unknown revoked key IDs."""
        genesis = self._home.genesis()
        lines = [line for item in given for line in unsupported_fields(item.resource)]
        if any(isinstance(item.resource, World) for item in given):
            lines += [f"{item.reason}: {item.message}" for item in check_manifests(declared.topology(), genesis)]
            lines += self._warn_of_addresses(declared.topology())
            modules = [manifest_of(item, "module") for item in split_modules(genesis.modules)[0]] if genesis else []
            lines += [f"module {item['path']}: {item['message']}" for item in subscription_warnings(modules)]
        if (
            genesis
            and declared.world.spec.network.is_libp2p_enabled(genesis.parameters.rules)
            and (how := libp2p_notice())
        ):
            says = "nodes of earlier releases and programs on libp2p cannot reach this world"
            lines.append(f"{says}. If it has none, set spec.network.libp2p to false. Else: {how}")
        keys = [item.resource for item in given if isinstance(item.resource, MembershipKey)]
        if keys and self._directory is not None:
            made = [item.key_id for key in declared.topology().keys for item in self._home.ring(key.name).generations]
            unknown = plan_revocations(keys, self._directory, self._home.signed().revocations, own_key_ids=made).unknown
            lines += [f"{reasons.UNKNOWN_KEY}: {describe_unknown_keys(unknown)}"] if unknown else []
        return tuple(lines)

    def _warn_of_addresses(self, topology: Topology) -> list[str]:
        """Return a warning for each address in ``spec.join.addresses`` that the other parties cannot dial."""
        own = {node.node_id: node.address for node in topology.members if node.address}
        listed = {} if self._directory is None else addresses_of(self._directory)
        warnings = address_warnings(listed | own)
        return [warnings[node_id] for node_id in own if node_id in warnings]

    def _new_fleet(self, declared: DesiredState) -> Fleet:
        """Create the fleet of node processes, with the port for clients chosen as the class docstring describes."""
        port, last = self._port, last_port(self._home.folder, declared.world.name)
        if port is None:
            port = last or declared.world.spec.gateway.service.port
        elif port == 0 and last is not None and is_free(last):
            port = last
        return Fleet(self._home, entry_port=port)

    async def _run_world(self, driver: WorldDriver, fleet: Fleet, control: ControlServer) -> None:
        """Reconcile in a loop until a stop is requested or the world directory disappears, then stop all nodes."""
        try:
            url = await control.start()
            with contextlib.suppress(OSError):  # the reconcile reports a full disk
                # Nodes that find a time control file trust each other's clocks, which is unsafe in a shared world.
                if self._declared.world.spec.join is None:
                    self.time.begin(url)
            while not self._stopping.is_set():
                self._wake.clear()
                await self._check_folder(fleet)
                busy = await self._pass(driver, fleet)
                self._on_state(self.state)
                with contextlib.suppress(OSError):  # the reconcile reports a full disk
                    self._say_where(control, url)
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(BUSY_PASS_SECONDS if busy else PASS_SECONDS):
                        await self._wake.wait()
        finally:
            self.state = dataclasses.replace(self.state, phase="Stopping", settled=False)
            self._on_state(self.state)
            with contextlib.suppress(OSError):  # a full disk must not prevent the shutdown
                driver.note_reached()
            await fleet.stop()
            if self._lock.is_held():
                remove_record(self._home.folder)
                self.time.end()
            await self._poller.close()

    async def _check_folder(self, fleet: Fleet) -> None:
        """Raise FolderGone if the world directory has been deleted, moved or replaced.

        If only single files are missing, recreate the lock file and the stored manifests.
        """
        if not self._lock.is_held() or not self._home.is_whole(config.node_id for config in fleet.configs):
            # A recursive deletion may still be in progress. Wait for it, so that we do not recreate files in a
            # directory that is being deleted.
            await asyncio.sleep(PASS_SECONDS)
            self._lock.check(self._home.genesis_file)
            with contextlib.suppress(SystemRefused):  # the reconcile reports a full disk
                self._home.save_manifests(self._declared.manifests())

    async def _pass(self, driver: WorldDriver, fleet: Fleet) -> bool:
        """Run one reconcile, update ``state``, and return whether the next reconcile should follow soon.

        An exception is reported as a Degraded condition and not raised, so that it never stops the world.
        """
        driver.declared = self._declared
        try:
            await fleet.bound_logs()
            bound_log(self._home.folder / OUT)
            result = await driver.run_once()
            copies = tuple((reasons.WORLD_COPIED, says) for says in await self._copies())
        except Exception as error:
            said = as_agentworld_error(error, "looking after the world", path=self._home.folder)
            fault = true(reasons.DEGRADED, reasons.SUPERVISOR_FAILED, f"the supervisor cannot go on: {said}")
            problems = (f"{fault.reason}: {fault.message}",)
            if problems != self.state.problems:
                log.exception("this pass failed")
            before = {row["type"]: row for row in self.state.conditions}
            changed = serialize_conditions([fault, *mark_unobserved(before, fault.reason)], before, now_ms=unix_ms())
            conditions = tuple((before | {row["type"]: row for row in changed}).values())
            self.state = dataclasses.replace(self.state, problems=problems, conditions=conditions, settled=False)
            return False
        membership = result.observed.membership
        self._directory = membership.directory or self._directory
        self._unknown_key_ids = membership.revocations.unknown
        self.state = summarize(result, fleet, self._poller, base=self.state, other_faults=copies)
        if driver.declared is not self._declared:
            # New manifests were applied during this reconcile, so its result does not reflect them yet.
            self.state = dataclasses.replace(self.state, settled=False)
        return result.acted or not self.state.settled

    async def _copies(self) -> list[str]:
        """Return a warning for each copy of this world's directory that another supervisor on this machine is running.

        The search is repeated only every 30 seconds, and its result is cached in between.
        """
        now = time.monotonic()
        if now >= self._next_look:
            self._next_look = now + COPIES_SECONDS
            # Copies are recognized by an identical file. The other parties of a shared world have the same genesis too,
            # so a party compares a network identity instead.
            topology, witness = self._declared.topology(), self._home.genesis_file.name
            witness = f"keys/identities/{topology.members[0].node_id}.copy" if topology.party else witness
            found = await asyncio.to_thread(running_copies, self._home.folder, witness)
            self._copied = [
                f"a copy of this world runs in {folder} (process {pid}): both sign with the same keys and go different "
                f"ways; stop one with `agentworld down --data {shlex.quote(str(folder))}`"
                for pid, folder in found
            ]
        return self._copied

    def _say_where(self, control: ControlServer, url: str) -> None:
        """Write ``supervisor.json``, which tells other commands the URL and token of the control endpoint."""
        record = SupervisorRecord(
            pid=os.getpid(),
            url=url,
            token=control.token,
            world=self.state.world,
            gateway=self.state.gateway,
            version=metadata.version("agent-world"),
        )
        write_record(self._home.folder, record)


def _expected(directory: Directory, topology: Topology) -> Directory:
    """Return a copy of a membership directory with the members and fault model that the topology plans.

    It stands in for the active directory when manifests are validated before any node has reported one.
    """
    members = [
        Member(member_id=node.node_id, peer_id="", keys=(), weight=node.weight, roles=node.roles)
        for node in topology.members
    ]
    fault_model = topology.world.spec.consensus.fault_model
    return dataclasses.replace(directory, members=tuple(members), fault_model=fault_model)
