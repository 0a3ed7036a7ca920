"""Manage the node processes of a local world: their configurations, ports, starts and stops."""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Collection, Iterable, Sequence
from pathlib import Path

from agentworld_client.access.credentials import Endpoint
from agentworld_client.access.projects import is_copy
from agentworld_core.errors import InvalidField
from agentworld_core.messages import Directory
from agentworld_core.planning.node_config import Instance, NodeConfig
from agentworld_core.planning.topology import (
    NodePlan,
    Topology,
    build_node_config,
    build_node_settings,
)
from agentworld_node.network.interface import split_address
from agentworld_supervisor.endpoints import find_endpoint, read_internal_port
from agentworld_supervisor.joining import prepare_peering
from agentworld_supervisor.ports import LOOPBACK, free_port, is_free
from agentworld_supervisor.processes import NodeProcess, rotate_log, terminate_leftover
from agentworld_supervisor.world_dir import WorldDir

_ALL_INTERFACES = "0.0.0.0"  # noqa: S104 - other parties must reach this validator


def bind_address(address: str) -> tuple[str, int]:
    """Return the host and port to bind for a node that announces ``address`` to other parties.

    An empty address gives the loopback host and port 0, which stands for any free port.
    """
    host, port = split_address(address) if address else (LOOPBACK, 0)
    # The announced host may be a router in front of this machine, so we cannot bind to it.
    return LOOPBACK if host in (LOOPBACK, "localhost") else _ALL_INTERFACES, port


class Fleet:
    """Configures, starts and stops the node processes of one world.

    Clients connect to ``entry_port``; pass 0 for any free port. The first gateway listens on it, or the first validator
    if there is no gateway. That node keeps the port for as long as it runs, even if other nodes are added.
    """

    def __init__(self, world_dir: WorldDir, *, entry_port: int):
        self._world_dir = world_dir
        self._entry_port = entry_port or free_port()
        self._configs: dict[str, NodeConfig] = {config.node_id: config for config in world_dir.node_configs()}
        self._processes: dict[str, NodeProcess] = {}
        self._started_with: dict[str, NodeConfig] = {}
        self._entry_node_id = ""
        self._has_tls = False
        self._internal_ports: dict[str, int] = {}  # of the started nodes
        self._remote_peers: list[dict[str, object]] = []
        self._passes: dict[str, str] = {}
        self.instance = Instance()

    @property
    def configs(self) -> tuple[NodeConfig, ...]:
        """The configurations of all local nodes, whether they are running or not."""
        return tuple(self._configs.values())

    @property
    def validators(self) -> tuple[str, ...]:
        """The IDs of all configured validators, including stopped and non-voting ones."""
        return tuple(config.node_id for config in self.configs if config.key_folder)

    @property
    def gateway_url(self) -> str:
        """The URL at which clients reach the world, or "" before the nodes are configured."""
        return self.client_url(self._entry_node_id)

    @property
    def started(self) -> tuple[str, ...]:
        """The IDs of the nodes that have been started, and not stopped since."""
        return tuple(self._processes)

    def client_url(self, node_id: str) -> str:
        """Return the URL of a node's client port, or "" if the node is not configured."""
        config = self._configs.get(node_id)
        if config is None:
            return ""
        scheme = "https" if self._has_tls else "http"
        return f"{scheme}://{LOOPBACK}:{config.http_port}"

    def gateway_endpoint(self) -> Endpoint:
        """Return the endpoint at which the supervisor reaches the node that serves ``gateway_url``."""
        config = self._configs.get(self._entry_node_id)
        port = self._entry_port if config is None else config.http_port
        return find_endpoint(self._world_dir.folder, self._entry_node_id, client_port=port)

    def process(self, node_id: str) -> NodeProcess | None:
        """Return the managed process of a node, or None if the node has not been started or was stopped."""
        return self._processes.get(node_id)

    def is_restarting(self, node_id: str) -> bool:
        """Return whether a node was started recently and has not failed, so that it is not expected to respond yet."""
        process = self.process(node_id)
        return process is not None and process.started_recently and not process.last_error

    def is_outdated(self, node_id: str) -> bool:
        """Return whether a node's configuration has changed since its process was started."""
        return node_id in self._processes and self._configs[node_id] != self._started_with[node_id]

    def log_file(self, node_id: str) -> Path:
        """Return the path of the file that receives a node's output."""
        return self._world_dir.node_folder(node_id) / "log"

    async def terminate_leftovers(self) -> list[str]:
        """Terminate the node processes that a killed supervisor has left running, and return their node IDs."""
        folders = {config.node_id: self._world_dir.node_folder(config.node_id) for config in self.configs}
        terminated = await asyncio.gather(*(terminate_leftover(folder) for folder in folders.values()))
        return [node_id for node_id, was_running in zip(folders, terminated, strict=True) if was_running]

    def check_entry_port(self) -> None:
        """Raise InvalidField if the port for clients is in use by another program."""
        if not is_free(self._entry_port):
            remedy = "stop that program, or choose another port (0 selects any free port)"
            if is_copy(self._world_dir.folder):
                remedy = "that may be the original of this world. To run a copy next to it, add --port 0"
            raise InvalidField(
                "is already in use by another program",
                field="--port",
                value=self._entry_port,
                remedy=remedy,
            )

    def check_announced_ports(self, topology: Topology) -> None:
        """Raise InvalidField if the port of one of a party's addresses is in use.

        The node of a copy would keep trying to listen there, and take the port when the original's node restarts.
        """
        for node in topology.nodes:
            if node.address and not is_free(bind_address(node.address)[1]):
                raise InvalidField(
                    "has a port that is already in use, possibly by the original of this party",
                    field="spec.join.addresses",
                    value=node.address,
                    remedy="run a copy on another machine. To replace the original, stop it first",
                )

    def replace_ports(self) -> None:
        """Give all nodes of a copy new ports. The original's nodes would answer at the old ones, with the same keys."""
        old_ports = {port for config in self.configs for port in (config.http_port, config.p2p_port)}
        new_ports = (port for port in iter(free_port, None) if port not in old_ports)
        for node_id, config in self._configs.items():
            self._configs[node_id] = dataclasses.replace(config, http_port=next(new_ports), p2p_port=next(new_ports))
            self._world_dir.save_internal_port(node_id, None)
        self._world_dir.save_entry_port(self._entry_port)
        self._save()

    def configure(self, topology: Topology, nodes: Iterable[NodePlan], directory: Directory | None = None) -> None:
        """Assign ports to these nodes, and write their configurations, the shared settings and the list of peers.

        ``directory`` is the latest known membership directory, which provides the addresses of other parties.
        """
        if directory is not None:
            self._remote_peers, self._passes = prepare_peering(self._world_dir, topology, directory=directory)
        self._has_tls = topology.world.spec.gateway.tls is not None
        candidates = [node.node_id for node in (*topology.followers("gateway"), *topology.nodes)]
        port_holders = [name for name in candidates if name in self._processes and self._has_entry_port(name)]
        self._entry_node_id = (port_holders or candidates)[0]
        for node in nodes:
            self._configs[node.node_id] = self._assign_ports(self._build_config(topology, node))
        for node_id in self._processes:  # recreates a deleted record, without which the node would be unreachable
            self._world_dir.save_internal_port(node_id, self._internal_ports[node_id])
        self._world_dir.save_entry_port(self._entry_port)
        self._world_dir.save_settings(
            dataclasses.replace(build_node_settings(topology), instance=self.instance, passes=self._passes)
        )
        self._save()

    async def run(self, wanted: Iterable[NodePlan], *, may_restart: bool, postponed: Collection[str] = ()) -> bool:
        """Start the ``wanted`` nodes, stop all others, and restart at most one node whose configuration has changed.

        Nothing is restarted unless ``may_restart`` is true, and the node IDs in ``postponed`` are not restarted in this
        call. Return whether a node was started or stopped, or is due for a restart.
        """
        wanted_ids = {node.node_id for node in wanted}
        surplus = [node_id for node_id in self._processes if node_id not in wanted_ids]
        missing = [node_id for node_id in sorted(wanted_ids) if node_id not in self._processes]
        await self._stop(surplus)
        for node_id in missing:
            self._start(node_id)
        stale = [node_id for node_id in sorted(wanted_ids) if self.is_outdated(node_id)]
        if (
            self._entry_node_id in wanted_ids
            and not self._has_entry_port(self._entry_node_id)
            and is_free(self._entry_port)
        ):
            stale.append(self._entry_node_id)  # the node that had the port for clients has left
        stale = [node_id for node_id in stale if node_id not in postponed]
        if stale and may_restart:
            await self._stop(stale[:1])
            self._start(stale[0])
        return bool(surplus or missing or stale)

    async def remove(self, node_id: str, *, delete_data: bool) -> None:
        """Stop a node that has left the world and delete its configuration, and optionally its data directory."""
        await self._stop([node_id] if node_id in self._processes else [])
        self._configs.pop(node_id, None)
        self._world_dir.remove_node(node_id, delete_data=delete_data)
        self._save()

    async def rotate_logs(self) -> None:
        """Rotate the log of each running node if it has exceeded the size limit."""
        for node_id in list(self._processes):
            await asyncio.to_thread(rotate_log, self.log_file(node_id))

    async def stop_after_takeover(self, candidates: Collection[str]) -> None:
        """Stop all nodes, and let the ``candidates`` take over the backup first. Call ``stop`` afterwards."""
        others = [process.stop() for name, process in self._processes.items() if name not in candidates]
        waits = [process.stop_after_takeover() for name, process in self._processes.items() if name in candidates]
        await asyncio.gather(*others, *waits)

    async def stop(self) -> None:
        """Stop all nodes and wait until they have exited."""
        await self._stop(list(self._processes))

    def _build_config(self, topology: Topology, node: NodePlan) -> NodeConfig:
        """Build a node's configuration with local paths. It keeps its previous ports; a new node gets 0 for now."""
        folder = self._world_dir.node_folder(node.node_id)
        settings = build_node_config(topology, node)
        previous = self._configs.get(node.node_id)
        host, port = bind_address(node.address)
        lease = dataclasses.replace(settings.lease, kind="file", path=str(self._world_dir.lease_file))
        return dataclasses.replace(
            settings,
            data_folder=str(folder / "data"),
            key_folder=str(folder / "keys") if node.kind == "validator" else "",
            identity_file=str(folder / "identity.pem"),
            genesis_file=str(self._world_dir.genesis_file),
            peers_file=str(self._world_dir.peers_file),
            p2p_host=host,
            announce=(node.address,) if node.address else (),
            http_host=LOOPBACK,
            p2p_port=port or (previous.p2p_port if previous else 0),
            http_port=previous.http_port if previous else 0,
            lease=settings.lease if topology.party else lease,
        )

    def _has_entry_port(self, node_id: str) -> bool:
        return self._configs[node_id].http_port == self._entry_port

    def _assign_ports(self, config: NodeConfig) -> NodeConfig:
        """Return a node's configuration with ports assigned.

        A running node keeps its ports. Any other node keeps them only if they are free, and otherwise gets new ones.
        """
        process = self._processes.get(config.node_id)
        if process is not None and process.pid is not None:
            return config
        others = [other for other in self.configs if other.node_id != config.node_id]
        # The ports of stopped nodes stay reserved. Otherwise, requests for such a node would reach another one.
        taken = {0, self._entry_port, *(port for other in others for port in (other.http_port, other.p2p_port))}
        taken.update(self._internal_ports.values())

        def keep_or_replace(port: int) -> int:
            return port if port not in taken and is_free(port) else free_port()

        http_port = self._entry_port if config.node_id == self._entry_node_id else keep_or_replace(config.http_port)
        return dataclasses.replace(
            config,
            http_port=http_port,
            p2p_port=config.p2p_port if config.announce else keep_or_replace(config.p2p_port),
        )

    def _choose_internal_port(self, node_id: str) -> int:
        """Return a node's previous internal port if it is free, so that running commands reconnect, or a new one."""
        taken = {port for config in self.configs for port in (config.http_port, config.p2p_port)}
        taken.update(port for other, port in self._internal_ports.items() if other != node_id)
        previous = read_internal_port(self._world_dir.folder, node_id)
        if previous is not None and previous.port not in taken and is_free(previous.port):
            return previous.port
        port = free_port()
        while port in taken:
            port = free_port()
        return port

    def _prepare(self, node_id: str) -> Sequence[str]:
        """Prepare a node for a start, and return the options that name its access policy and internal port.

        The node gets new ports if another program has taken its previous ones. The configuration that it starts with is
        remembered, so that ``is_outdated`` can detect later changes.
        """
        config = self._assign_ports(self._configs[node_id])
        if config != self._configs[node_id]:
            self._configs[node_id] = config
            self._save()
        self._started_with[node_id] = config
        port = self._internal_ports[node_id] = self._choose_internal_port(node_id)
        self._world_dir.save_internal_port(node_id, port)
        return ("--access-file", str(self._world_dir.access_file), "--internal-port", str(port))

    def _start(self, node_id: str) -> None:
        folder = self._world_dir.node_folder(node_id)
        process = NodeProcess(
            node_id,
            folder,
            arguments=("node", "--config", str(folder / "config.json")),
            prepare=lambda: self._prepare(node_id),
        )
        self._started_with[node_id] = self._configs[node_id]
        self._internal_ports[node_id] = self._choose_internal_port(node_id)
        self._processes[node_id] = process
        process.start()

    async def _stop(self, node_ids: Sequence[str]) -> None:
        await asyncio.gather(*(self._processes[node_id].stop() for node_id in node_ids))
        for node_id in node_ids:
            del self._processes[node_id]
            self._internal_ports.pop(node_id, None)

    def _save(self) -> None:
        self._world_dir.save_node_configs(self.configs, self._remote_peers)
