"""Keep a connection open to every listed peer, redialing with exponential backoff and jitter."""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import logging
import random
import socket
import threading
from collections.abc import Awaitable, Callable, Container, Coroutine, Sequence
from concurrent.futures import Future
from typing import Any

from agentworld_core.backoff import Backoff
from agentworld_core.errors import AgentWorldError
from agentworld_node.network.handlers import Counters
from agentworld_node.network.interface import Peer, PeerRefused, split_address

logger = logging.getLogger(__name__)

_INITIAL_BACKOFF_SECONDS = 0.2
_MAX_BACKOFF_SECONDS = 5.0
_STABLE_SECONDS = 5.0  # a connection that lasts this long resets the backoff
# The node with the larger peer id delays its dials by this long, so that two nodes rarely dial each other
# simultaneously.
_HEAD_START_SECONDS = 0.5
_RESOLVE_TIMEOUT_SECONDS = 5.0
CONNECT_TIMEOUT_SECONDS = 8.0
"""The time for an address to accept a TCP connection, after which the next address is tried."""
SETUP_TIMEOUT_SECONDS = 30.0
"""The time for the handshakes on a connection. They take up to seven round trips, and a round trip can take 3 s."""
_DIAL_TIMEOUT_SECONDS = CONNECT_TIMEOUT_SECONDS + SETUP_TIMEOUT_SECONDS
_MAX_IPS_PER_HOST = 4
# Two connections in opposite directions that open within this time count as a simultaneous dial.
_SIMULTANEOUS_SECONDS = 3.0

Dial = Callable[[str, int, str, str], Awaitable[str]]
"""Connects to a peer and returns the peer id that answered.

The arguments are the IP address, the port, the expected peer id (empty to accept any peer), and the host name that
was resolved (empty if the address was an IP address).
"""


class _Target:
    """The dialing state of one listed peer."""

    def __init__(self, peer: Peer):
        self.peer = peer
        self.peer_id = peer.peer_id  # if any peer is accepted at the address, the one that answered last
        self.unresolved = ""  # the host name for which DNS was unavailable on the last attempt, if any
        self.refusal: PeerRefused | None = None  # set if either side refused the other on the last attempt
        self.changed = asyncio.Event()
        self.task: asyncio.Task[None]

    async def wait(self, seconds: float | None) -> None:
        """Sleep for ``seconds`` (forever if None), or until the peer's addresses or connection state change."""
        self.changed.clear()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self.changed.wait()


class Dialer:
    """Keeps the listed peers connected over one transport, with one background task per peer.

    The owner supplies the list through ``set_peers``, and calls ``connection_changed`` whenever a connection opens or
    closes. ``connected`` holds the peer ids that are connected over this transport and need no dial. ``reachable``
    returns the ids that are connected over any transport. Such a peer is still dialed, but the attempts are left out of
    the dial counters.
    """

    def __init__(
        self,
        own_id: str,
        dial: Dial,
        *,
        connected: Container[str],
        reachable: Callable[[], Container[str]],
        counters: Counters,
    ):
        self._own_id = own_id
        self._dial = dial
        self._connected = connected
        self._reachable = reachable
        self._counters = counters
        self._targets: dict[str, _Target] = {}

    def set_peers(self, peers: Sequence[Peer]) -> None:
        """Replace the list of peers to dial. If a peer's addresses have changed, try them immediately."""
        wanted = {peer.peer_id or " ".join(peer.addresses): peer for peer in peers}
        for removed in [name for name in self._targets if name not in wanted]:
            self._targets.pop(removed).task.cancel()
        for name, peer in wanted.items():
            existing = self._targets.get(name)
            if existing is None:
                self._targets[name] = target = _Target(peer)
                target.task = start_background_task(self._keep_connected(target), name="dial")
            elif existing.peer != peer:
                existing.peer = peer
                existing.changed.set()

    async def stop(self) -> None:
        """Cancel all dialing tasks and wait for them to finish."""
        tasks = [target.task for target in self._targets.values()]
        self.set_peers(())
        await asyncio.gather(*tasks, return_exceptions=True)

    def connection_changed(self, peer_id: str) -> None:
        """Wake the task that dials a peer, after a connection with that peer has opened or closed."""
        for target in self._targets.values():
            if target.peer_id == peer_id:
                target.changed.set()

    def unresolved(self) -> tuple[str, ...]:
        """Return the sorted host names of unreachable peers whose DNS lookup timed out or failed temporarily."""
        unreachable = [target for target in self._targets.values() if target.peer_id not in self._reachable()]
        return tuple(sorted({target.unresolved for target in unreachable if target.unresolved}))

    def refusals(self) -> tuple[PeerRefused, ...]:
        """Return the errors of the unreachable peers whose last dial was refused by either side."""
        unreachable = [target for target in self._targets.values() if target.peer_id not in self._reachable()]
        return tuple(target.refusal for target in unreachable if target.refusal is not None)

    async def _keep_connected(self, target: _Target) -> None:
        """Dial a peer whenever it is disconnected, until the task is canceled."""
        head_start = _HEAD_START_SECONDS if target.peer_id and self._own_id > target.peer_id else 0.0
        backoff = Backoff(initial=_INITIAL_BACKOFF_SECONDS, maximum=_MAX_BACKOFF_SECONDS)
        now = asyncio.get_running_loop().time
        await target.wait(head_start)
        while True:
            if target.peer_id not in self._connected and target.peer.addresses:
                is_unreachable = target.peer_id not in self._reachable()
                if is_unreachable:
                    self._counters.add("dials")
                is_connected = await self._try_addresses(target)
                if is_unreachable and not is_connected:
                    self._counters.add("dial_failures")
            connected_at = now()
            while target.peer_id in self._connected:
                target.refusal = None
                await target.wait(None)
            if now() - connected_at > _STABLE_SECONDS:
                backoff.reset()
            await target.wait(backoff.delay * random.uniform(0.5, 1.0) + head_start)  # noqa: S311 - jitter
            backoff.increase()

    async def _try_addresses(self, target: _Target) -> bool:
        """Dial the peer's addresses in order until it is connected, and return whether it is."""
        refusal = None
        for address in target.peer.addresses:
            host, port = split_address(address)
            host_name = "" if _is_ip_address(host) else host.removesuffix(".")
            for ip in await self._resolve(target, host):
                try:
                    async with asyncio.timeout(_DIAL_TIMEOUT_SECONDS):
                        target.peer_id = await self._dial(ip, port, target.peer.peer_id, host_name)
                except PeerRefused as error:
                    refusal = target.refusal = error
                except (AgentWorldError, OSError) as error:
                    logger.debug("failed to dial %s at %s: %r", target.peer_id, address, error)
                if target.peer_id in self._connected:
                    return True
        target.refusal = refusal
        return False

    async def _resolve(self, target: _Target, host: str) -> list[str]:
        """Return the IP addresses of a host, or an empty list if the lookup fails.

        A DNS outage is recorded on the target, and logged only for the first affected peer.
        """
        try:
            async with asyncio.timeout(_RESOLVE_TIMEOUT_SECONDS):
                ips = await asyncio.wrap_future(resolve(host, remote_only=target.peer.from_afar))
        except (OSError, UnicodeError) as error:
            if isinstance(error, TimeoutError) or getattr(error, "errno", None) == socket.EAI_AGAIN:
                if not self.unresolved():
                    reason = getattr(error, "strerror", None) or f"no response within {_RESOLVE_TIMEOUT_SECONDS:g} s"
                    logger.warning(
                        "failed to resolve the peer host name %s: %s; check that DNS is working", host, reason
                    )
                target.unresolved = host
                return []
            ips = []  # DNS works but does not know the name, which means that the peer is not running
        target.unresolved = ""
        return ips


def start_background_task(coroutine: Coroutine[Any, Any, None], *, name: str) -> asyncio.Task[None]:
    """Start a background task, and log its exception if it fails."""

    def log_failure(task: asyncio.Task[None]) -> None:
        if not task.cancelled() and task.exception() is not None:
            logger.error("network task %s failed", name, exc_info=task.exception())

    task = asyncio.create_task(coroutine, name=name)
    task.add_done_callback(log_failure)
    return task


def resolve(host: str, *, remote_only: bool = False) -> Future[list[str]]:
    """Start resolving a host, and return a future with up to four of its IP addresses.

    With ``remote_only``, local addresses (see ``is_local``) are left out. Each name is resolved in a dedicated thread,
    because a hanging lookup must not occupy the thread pool that also performs disk writes.
    """
    future: Future[list[str]] = Future()
    future.set_running_or_notify_cancel()

    def look_up() -> None:
        try:
            ips = dict.fromkeys(str(info[4][0]) for info in socket.getaddrinfo(host, None, type=socket.SOCK_STREAM))
        except (OSError, UnicodeError) as error:
            future.set_exception(error)
        else:
            future.set_result([ip for ip in ips if not (remote_only and is_local(ip))][:_MAX_IPS_PER_HOST])

    if _is_ip_address(host):
        look_up()
    else:
        threading.Thread(target=look_up, name="resolve", daemon=True).start()
    return future


def _is_ip_address(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def is_local(host: str) -> bool:
    """Return whether an IP address is loopback, link-local, multicast or unspecified.

    Such an address refers to a different host on each machine or link, or to no host at all.
    """
    address = ipaddress.ip_address(host)
    address = getattr(address, "ipv4_mapped", None) or address
    return address.is_loopback or address.is_link_local or address.is_multicast or address.is_unspecified


def keeps_first_connection(
    own_id: str, peer_id: str, *, age: float, first_is_outbound: bool, second_is_outbound: bool
) -> bool:
    """Return whether to keep the first of two connections with a peer, rather than the second.

    ``age`` is the age of the first connection in seconds. If both nodes dialed each other at about the same time, both
    keep the connection that the smaller peer id dialed. In all other cases the second connection replaces the first: a
    peer dials only when it has no connection, so the first one must be dead.
    """
    return (
        first_is_outbound != second_is_outbound
        and age < _SIMULTANEOUS_SECONDS
        and first_is_outbound == (own_id < peer_id)
    )
