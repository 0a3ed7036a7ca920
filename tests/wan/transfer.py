"""A plain TCP transfer between two hosts, which shows how fast their link can be."""

from __future__ import annotations

import ctypes
import os
import socket
import time
from concurrent.futures import ThreadPoolExecutor

from tests.integration.blackbox.machines import Host

SILENCE_SECONDS = 120
_CLONE_NEWNET = 0x40000000


def create_socket(host: Host) -> socket.socket:
    """Return a TCP socket that belongs to the network of ``host``."""

    def enter_and_create() -> socket.socket:
        with host.namespace.open("rb") as namespace:
            if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), _CLONE_NEWNET):
                raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), str(host.namespace))
        return socket.socket()

    # Only the calling thread changes its namespace, and this thread ends afterwards.
    with ThreadPoolExecutor(1) as thread:
        created = thread.submit(enter_and_create).result()
    created.settimeout(SILENCE_SECONDS)
    return created


def time_transfer(source: Host, target: Host, size: int) -> float:
    """Return the seconds in which ``target`` connects to ``source`` and downloads ``size`` bytes."""
    with create_socket(source) as listener, create_socket(target) as receiver, ThreadPoolExecutor(1) as thread:
        listener.bind((source.address, 0))
        listener.listen()
        sending = thread.submit(_serve, listener, size)
        started, received = time.monotonic(), 0
        receiver.connect(listener.getsockname())
        while received < size and (data := receiver.recv(1 << 16)):
            received += len(data)
        seconds = time.monotonic() - started
        sending.result()
    assert received == size, f"only {received} of {size} bytes arrived"
    return seconds


def _serve(listener: socket.socket, size: int) -> None:
    with listener.accept()[0] as connection:
        connection.settimeout(SILENCE_SECONDS)
        # The timeout of sendall would apply to the whole transfer.
        remaining = memoryview(bytes(size))
        while remaining:
            remaining = remaining[connection.send(remaining) :]
