"""The operator process: parse the command line, set up logging, and run the watches, controller and HTTP server."""

from __future__ import annotations

import argparse
import asyncio
import asyncio.sslproto
import functools
import gc
import logging
import os
import signal
import sys
from collections import Counter
from collections.abc import Coroutine, Sequence
from importlib import metadata
from typing import Any

import aiohttp
from aiohttp import web

from agentworld_core.errors import AgentWorldError, InvalidField
from agentworld_core.terminal import visible
from agentworld_operator.controller import Controller
from agentworld_operator.errors import KubernetesError, choose_remedy
from agentworld_operator.fence import fence_requests
from agentworld_operator.kube import OWN_KINDS, connect
from agentworld_operator.monitoring import build_app
from agentworld_operator.reconcile.context import Context, node_client
from agentworld_operator.settings import Settings, settings_from
from agentworld_operator.watches import watch_forever
from agentworld_util.os_errors import raise_open_file_limit

log = logging.getLogger(__name__)

# Exit codes.
EXIT_FAILED, EXIT_USAGE = 1, 2


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the ``run`` or ``check`` subcommand, and exit with its exit code."""
    options = _parser().parse_args(arguments)
    try:
        settings = settings_from(os.environ)
    except AgentWorldError as error:
        sys.stderr.write(f"error: {visible(str(error))}\n")
        sys.exit(EXIT_USAGE)
    handler = logging.StreamHandler()
    handler.setFormatter(_LogFormatter("%(asctime)s %(levelname)-7s %(name)s: %(message)s"))
    handler.addFilter(_filter_kopf_record)
    logging.basicConfig(level=settings.log_level.upper(), handlers=[handler])
    # At lower levels kopf logs a line for every watch event.
    logging.getLogger("kopf.objects").setLevel(logging.WARNING)
    # kopf warns that it cannot handle signals outside the main thread. We handle them ourselves.
    logging.getLogger("kopf._core.reactor.running").setLevel(logging.ERROR)
    command = _check if options.command == "check" else _run
    try:
        sys.exit(asyncio.run(_run_until_signal(command(settings))))
    except AgentWorldError as error:
        sys.stderr.write(f"error: {visible(str(error))}\n")
        sys.exit(EXIT_FAILED)


def _tune_process() -> None:
    """Prepare the process for thousands of connections and of long-lived objects."""
    raise_open_file_limit()
    # asyncio allocates a buffer of this size, by default 256 KiB, for each TLS connection. Each watch has one.
    asyncio.sslproto.SSLProtocol.max_size = 16 * 1024
    # The event loop needs the interpreter lock after each read and write, and by default waits 5 ms for kopf's thread.
    sys.setswitchinterval(0.0005)
    # Each full collection visits the memory of all Worlds, and a reconcile leaves few reference cycles.
    gc.freeze()
    gc.set_threshold(20_000, 10, 20)


class _LogFormatter(logging.Formatter):
    """Log formatter that escapes control characters, because messages quote text from nodes and the API server."""

    def format(self, record: logging.LogRecord) -> str:
        """Format the record, and escape its control characters."""
        return visible(super().format(record))


def _filter_kopf_record(record: logging.LogRecord) -> bool:
    """Remove the traceback from a kopf log record, and return whether the record is logged.

    kopf attaches a traceback to every API server error, although the message is enough. It also logs each retry for a
    forbidden namespace, which the operator reports once.
    """
    if not record.name.startswith("kopf"):
        return True
    record.exc_info = None
    return "failed; will retry" not in record.getMessage()


_HELP_EPILOG = """\
environment variables:
  POD_NAMESPACE           namespace that the operator runs in
  POD_NAME                identity of this replica in leader election
  LEASE_NAME              Lease in POD_NAMESPACE for which the replicas of one
                          installation compete (default: derived from POD_NAME)
  WATCH_NAMESPACES        comma-separated namespaces to watch (default: all)
  NODE_IMAGE              default container image of the nodes
  NODE_IMAGE_PULL_POLICY  default image pull policy of the nodes
  NODE_USER_ID            user ID that the nodes run as, or "any" to let the
                          cluster assign it (default: 10001)
  WORLD_DEFAULTS          JSON with the defaults of all Worlds, as in the Helm
                          value worldDefaults
  API_SERVER_PORTS        API server ports that the NetworkPolicies allow
                          (default: 443,6443)
  NODE_READERS            JSON list of NetworkPolicyPeers that may read the
                          metrics of the validators
  LOG_LEVEL               debug, info, warning or error (default: info)
  HTTP_PORT               port for health checks and metrics (default: 8080)
  WORKERS                 number of concurrent reconciles (default: 4)
  KUBECONFIG              kubeconfig file to use when running outside a pod

exit codes:
  0  success, or shutdown on request
  1  failure
  2  invalid usage"""


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="agentworld-operator",
        description="Kubernetes operator that runs Worlds with their validators, keys and modules.",
        epilog=_HELP_EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--version", action="version", version=metadata.version("agent-world"))
    parser.add_argument(
        "command",
        nargs="?",
        choices=("run", "check"),
        default="run",
        help=(
            "run: start the operator (default); check: verify that the CRDs are installed and that the operator has"
            " permission to list their resources"
        ),
    )
    return parser


async def _run_until_signal(work: Coroutine[Any, Any, int]) -> int:
    """Run a coroutine and return its exit code. On SIGTERM or SIGINT, cancel it and return 0."""
    task = asyncio.ensure_future(work)
    for signal_number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(signal_number, task.cancel)
    try:
        return await task
    except asyncio.CancelledError:
        log.info("shutting down on request")
        return 0


async def _check(settings: Settings) -> int:
    """Print whether each custom resource kind can be listed in each watched namespace, and return the exit code."""
    kube = await connect()
    failures = 0
    try:
        for kind in OWN_KINDS:
            for namespace in settings.namespaces or (None,):
                where = f"in namespace {namespace}" if namespace else "in all namespaces"
                try:
                    resources = await kube.find(kind, namespace)
                except KubernetesError as error:
                    failures += 1
                    _print_line(f"{kind}: failed to list resources {where}: {_explain_list_error(error)}")
                    if error.status == 0:
                        return EXIT_FAILED  # each further request would wait for its timeout too
                else:
                    _print_line(f"{kind}: {len(resources)} {where}")
    finally:
        await kube.close()
    _print_line("ok" if not failures else f"{failures} of the checks failed")
    return EXIT_FAILED if failures else 0


def _print_line(text: str) -> None:
    sys.stdout.write(f"{visible(text)}\n")


def _explain_list_error(error: KubernetesError) -> str:
    """Return the message for a failed list request, with a hint at the Helm value that may be wrong."""
    if error.status == 0:
        return f"{error.message}; {choose_remedy(error, if_rejected='')}"
    if error.status == 404:
        return (
            "the API server does not recognize this kind; install the custom resource definitions (Helm value"
            " crds.enabled)"
        )
    if error.status in (401, 403):
        return f"{error.message}; check the Helm values rbac.create and watchNamespaces"
    return error.message


async def _run(settings: Settings) -> int:
    """Connect to the API server and run the operator until cancelled."""
    _tune_process()
    kube = await connect()
    try:
        # With a shared limit, one World's unreachable nodes could take all connections, and the nodes of other Worlds
        # would time out. The number of pods bounds the connections.
        connector = aiohttp.TCPConnector(limit=0, keepalive_timeout=2 * settings.quiet_poll_seconds)
        async with aiohttp.ClientSession(connector=connector, trace_configs=[fence_requests()]) as session:
            context = Context(kube=kube, nodes=functools.partial(node_client, session), settings=settings)
            await _serve(Controller(kube, context), kube.requests, settings)
    finally:
        await kube.close()
    return 0


async def _serve(controller: Controller, requests: Counter[str], settings: Settings) -> None:
    """Run the watches, the controller and the HTTP server concurrently, and stop all if one of the tasks exits.

    Raise InvalidField if the HTTP port cannot be bound.
    """
    app = build_app(controller, requests)
    # By default aiohttp keeps an idle connection open for an hour.
    runner = web.AppRunner(app, auto_decompress=False, access_log=None, keepalive_timeout=75)
    await runner.setup()
    try:
        await web.TCPSite(runner, port=settings.http_port).start()
    except OSError as error:
        message = f"failed to listen on this port: {error.strerror}"
        raise InvalidField(message, field="HTTP_PORT", value=settings.http_port, remedy="use another port") from error
    tasks = [
        asyncio.create_task(watch_forever(controller), name="watches"),
        asyncio.create_task(controller.run(), name="controller"),
    ]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in done:
            task.result()
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await runner.cleanup()
