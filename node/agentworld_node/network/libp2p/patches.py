"""Replace three classes that libp2p instantiates by name, and for which it has no setting.

Without them, a node would lose gossip in a burst, could not apply bans and limits to IPv6 addresses, and would not
start on a machine without a name server.
"""

from __future__ import annotations

from libp2p.io.trio import TrioTCPStream
from libp2p.network import swarm
from libp2p.pubsub import pubsub
from libp2p.pubsub.pb import rpc_pb2
from libp2p.pubsub.rpc_queue import RpcQueue
from libp2p.transport.tcp import tcp

_MAX_QUEUE_MESSAGES = 1024
_MAX_QUEUE_BYTES = 16 * 1024 * 1024


class BoundedRpcQueue(RpcQueue):
    """A per-peer send queue with limits on messages and bytes. libp2p's own drops most of a burst, after 32 RPCs."""

    def __init__(self) -> None:
        super().__init__(max_size=_MAX_QUEUE_MESSAGES)
        self._bytes = 0

    def push(self, rpc: rpc_pb2.RPC, priority: bool = False) -> bool:
        size = rpc.ByteSize()
        if self._bytes + size > _MAX_QUEUE_BYTES or not super().push(rpc, priority):
            return False
        self._bytes += size
        return True

    async def pop(self) -> rpc_pb2.RPC | None:
        rpc = await super().pop()
        if rpc is not None:
            self._bytes -= rpc.ByteSize()
        return rpc


class DualStackTcpStream(TrioTCPStream):
    """A TCP stream that also knows its peer's address for IPv6, where the socket address has four fields."""

    def get_remote_address(self) -> tuple[str, int] | None:
        try:
            host, port, *_ = self.stream.socket.getpeername()
        except OSError:
            return super().get_remote_address()
        return str(host), int(port)


def apply() -> None:
    """Install the replacements. This may be called more than once."""
    for module, name, replacement in (
        # Creating a resolver fails if /etc/resolv.conf names no server, and the node resolves names itself.
        (swarm, "DNSResolver", lambda: None),
        (pubsub, "RpcQueue", BoundedRpcQueue),
        (tcp, "TrioTCPStream", DualStackTcpStream),
    ):
        setattr(module, name, replacement)
