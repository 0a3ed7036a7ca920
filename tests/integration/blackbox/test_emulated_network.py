"""The emulated network delays, limits and drops real TCP. A busy machine can only raise the times that are checked."""

import socket
import sys
from pathlib import Path

import pytest

from tests.integration.blackbox import isolation
from tests.wan.network import CUT, PERFECT, Network, Shape, create_hosts, prepare
from tests.wan.transfer import create_socket, time_transfer

SIZE = 100_000


def test_links_have_their_shape_and_use_cubic(tmp_path):
    if reason := prepare():
        pytest.skip(reason)
    assert isolation.run_inside("tests.integration.blackbox.test_emulated_network", [str(tmp_path)]) == 0


def check_delay_and_rate(network: Network) -> None:
    first, second, _ = network.hosts
    network.shape(Shape(round_trip_ms=100))
    assert time_transfer(first, second, 1) >= 0.2  # one round trip to connect, and one until the byte arrives
    network.shape(Shape(mbit_per_second=2))
    bytes_before = network.sent_bytes()
    assert time_transfer(first, second, SIZE) >= SIZE * 8 / 2e6
    assert network.sent_bytes() - bytes_before > SIZE


def check_loss_and_congestion_control(network: Network) -> None:
    server, near, far = network.hosts
    network.shape(PERFECT)
    network.shape(CUT, [far])
    with create_socket(server) as listener, create_socket(near) as near_client, create_socket(far) as far_client:
        listener.bind((server.address, 0))
        listener.listen()
        far_client.settimeout(0.2)
        with pytest.raises(TimeoutError):
            far_client.connect(listener.getsockname())
        near_client.connect(listener.getsockname())
        with listener.accept()[0] as accepted:
            for end in (near_client, accepted):
                assert end.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 16).rstrip(b"\0") == b"cubic"
                with pytest.raises(PermissionError):
                    end.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"reno")
        # The runner's own packets do not pass through the emulator.
        network.shape(CUT)
        socket.create_connection(listener.getsockname(), timeout=120).close()


if __name__ == "__main__":
    with Network(create_hosts(3), Path(sys.argv[1])) as emulated:
        check_delay_and_rate(emulated)
        check_loss_and_congestion_control(emulated)
