"""Runs one node in the foreground, from reading its configuration to returning an exit code (see ``app``).

Supervisors and pods start nodes through a fast path that bypasses typer, which would otherwise stay in the node's
memory.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import os
import signal
import sys
import threading
from functools import partial
from pathlib import Path

from agentworld_cli.error_handler import guarded
from agentworld_cli.formats import Output
from agentworld_core.errors import AgentWorldError, InvalidField
from agentworld_core.manifests.access_spec import INTERNAL_PORT
from agentworld_core.planning.node_config import NodeConfig
from agentworld_core.text_input import parse_json
from agentworld_node.storage.errors import HistoryMissing
from agentworld_node.storage.startup_progress import StartupProgress
from agentworld_node.util.heap import tune_malloc
from agentworld_node.util.logs import LogFormatter
from agentworld_node.util.parent import PARENT_VARIABLE
from agentworld_node.util.sqlite_version import check_sqlite_version
from agentworld_util.input_files import read_file
from agentworld_util.os_errors import LoopErrorHandler, raise_open_file_limit

DRAIN_VARIABLE = "AGENTWORLD_DRAIN_SECONDS"


def try_run_node_directly(arguments: list[str]) -> bool:
    """Run a node without typer if the arguments are those of a control plane, and exit when it stops.

    These are exactly ``node --config FILE``, optionally followed by ``--access-file FILE --internal-port PORT``.
    Returns False for any other arguments, or if the drain time in the environment is not an integer.
    """
    drain_seconds = os.environ.get(DRAIN_VARIABLE) or "0"
    match arguments:
        case ["node", "--config", config]:
            access_file, port = "", str(INTERNAL_PORT)
        case ["node", "--config", config, "--access-file", access_file, "--internal-port", port] if access_file:
            pass
        case _:
            return False
    if config.startswith("-") or not drain_seconds.isdecimal() or not (port.isdecimal() and 0 < int(port) < 2**16):
        return False
    run = partial(run_node, access_file=Path(access_file) if access_file else None, internal_port=int(port))
    guarded(lambda: sys.exit(run(Path(config), drain_seconds=int(drain_seconds))))
    return True


def run_node(
    config: Path,
    *,
    roles: str | None = None,
    log_level: str = "info",
    drain_seconds: float = 0,
    access_file: Path | None = None,
    internal_port: int = INTERNAL_PORT,
) -> int:
    """Run a node until it is stopped, and return the exit code. An AgentWorldError is printed and gives code 1."""
    import uvloop  # Imported lazily because no other command needs it.

    raise_open_file_limit()
    tune_malloc()
    try:
        uvloop.run(_run(config, roles, log_level, drain_seconds, access_path=access_file, internal_port=internal_port))
    except AgentWorldError as error:
        from agentworld_cli.output import print_error

        print_error(error, Output.table)
        return 1
    except KeyboardInterrupt:
        return 130
    return 0


async def _run(
    path: Path, roles: str | None, log_level: str, drain_seconds: float, *, access_path: Path | None, internal_port: int
) -> None:
    configure_logging(log_level)
    check_sqlite_version()
    settings = _read_config_with_roles(path, roles)
    _check_manual_start(path, access_path)
    # The network libraries are slow to import, so we import them only after the configuration has been validated.
    from agentworld_client.keys import load
    from agentworld_core.world.modules.sandbox import THREAD_STACK_BYTES
    from agentworld_node.access_file import AccessFile
    from agentworld_node.api.port_record import PortRecord
    from agentworld_node.api.server import http_server
    from agentworld_node.api.startup_server import StartupServer
    from agentworld_node.node import Node
    from agentworld_node.place import wait_for_own_settings
    from agentworld_node.snapshots.recovery import recover_snapshot
    from agentworld_node.util.lazy_sandbox import LazySandbox

    access = None
    if access_path is not None:
        if internal_port == settings.http_port:
            raise InvalidField("must differ from http_port", field="--internal-port", value=internal_port)
        access = AccessFile(access_path, internal_port=internal_port, identity=load(Path(settings.identity_file)))
    tune_garbage_collector()
    threading.stack_size(THREAD_STACK_BYTES)  # with a smaller default, each module call would start a thread
    sandbox = LazySandbox(Path(settings.data_folder))
    progress = StartupProgress()
    with StartupServer(settings, progress, access) as startup_server:
        if not await wait_for_own_settings(settings, progress):
            return
        if path.is_file():  # noqa: ASYNC240 - nothing else runs yet, and a pipe can be read only once
            # The operator replaces this file together with the settings. The former one names the original's Leases.
            settings = _read_config_with_roles(path, roles)
        sandbox.check_engine()
        try:
            node = Node(settings, sandbox=sandbox, startup=progress, access_file=access)
        except HistoryMissing as error:
            progress.report("fetching a snapshot from peers or the bucket")
            await recover_snapshot(settings, error, sandbox=sandbox, access_file=access)
            node = Node(settings, sandbox=sandbox, startup=progress, access_file=access)
        tune_garbage_collector()
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(LoopErrorHandler().handle)
        loop.add_signal_handler(signal.SIGTERM, partial(node.stop, after_seconds=drain_seconds))
        loop.add_signal_handler(signal.SIGINT, node.stop)
        loop.add_signal_handler(signal.SIGUSR1, node.stop_after_takeover)  # only a supervisor sends it
        server = http_server(node)
        startup_server.stop_before(server)
        port_record = PortRecord(node, server)

        def announce() -> None:
            port_record.write()
            logging.getLogger("agentworld").info(
                "node %s of world %s started at height %d, HTTP port %d, peer ID %s",
                settings.node_id,
                settings.world_id,
                node.ledger.height,
                node.http_port,
                node.network.peer_id,
            )

        await node.run(server, ready=announce)


def _read_config_with_roles(path: Path, roles: str | None) -> NodeConfig:
    config = read_config(path)
    if roles is None:
        return config
    return NodeConfig.from_dict(config.to_dict() | {"roles": [role.strip() for role in roles.split(",")]})


def _check_manual_start(config: Path, access_path: Path | None) -> None:
    """Raise InvalidField if the user starts a node of a local world by hand, from a copy or without its access file."""
    node_dir = config.resolve().parent
    if node_dir.parent.name != "nodes" or PARENT_VARIABLE in os.environ:
        return
    # These modules would stay in the memory of every node.
    from agentworld_core.access import ACCESS_FILE
    from agentworld_supervisor.endpoints import ACCESS_DIR
    from agentworld_supervisor.instance import check_claimed

    check_claimed(node_dir)
    world_access = node_dir.parents[1] / ACCESS_DIR / ACCESS_FILE
    if access_path is None and world_access.exists():
        raise InvalidField(
            "is required for a node of this world, which would otherwise serve every client and peer",
            field="--access-file",
            remedy=f"start the world with `agentworld up`, or pass {world_access}",
        )


def tune_garbage_collector() -> None:
    """Make the cyclic garbage collector run less often, and exempt all existing objects from it.

    The events and receipts of a block are many objects without reference cycles, so frequent collections would only
    cost time.
    """
    gc.freeze()
    gc.set_threshold(50_000, 4, 100)


def read_config(path: Path) -> NodeConfig:
    """Read a node configuration from a JSON or YAML file, or raise InvalidField."""
    data = read_file(path, field="--config")
    try:
        documents = [parse_json(data, field="--config")]
    except InvalidField:
        from agentworld_supervisor.yaml_documents import read_documents  # The YAML parser is slow to import.

        documents = read_documents(data, field="--config")
    if len(documents) != 1:
        raise InvalidField("must contain exactly one document", field="--config", value=path)
    return NodeConfig.from_dict(documents[0])


def configure_logging(level: str) -> None:
    """Log to standard error at ``level``. Raises InvalidField for an unknown level."""
    names = ("debug", "info", "warning", "error")
    if level.lower() not in names:
        raise InvalidField(
            "is not a valid log level", field="--log-level", value=level, remedy=f"use one of {', '.join(names)}"
        )
    handler = logging.StreamHandler()
    handler.setFormatter(LogFormatter())
    logging.basicConfig(level=level.upper(), handlers=[handler])
