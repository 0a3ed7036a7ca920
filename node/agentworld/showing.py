"""A world of this program on the page: `agentworld show` runs beside the program, and is handed its blocks."""

from __future__ import annotations

import atexit
import contextlib
import subprocess
import sys
import threading
from typing import IO, cast

from agentworld.chain import MemoryChain
from agentworld_core.codec import encode
from agentworld_core.errors import NotAvailable

LOOK_SECONDS = 0.05
AT_ONCE = 64


class Shown:
    """The page of a world at ``url``, until ``close`` or the end of the program; ``World.show`` makes one.

    The world never waits for it: a thread hands over the blocks that the world keeps anyway, as fast as they are taken.
    """

    def __init__(self, chain: MemoryChain, port: int):
        words = [sys.executable, "-m", "agentworld_node", "show", "-", "--port", str(port)]
        # In a session of its own, so that Ctrl-C in a notebook ends the cell and not the page.
        self._process = subprocess.Popen(  # noqa: S603 - our own command, no shell
            words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0, start_new_session=True
        )
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._hand_over, args=(chain,), name="show", daemon=True)
        self._thread.start()
        with cast("IO[bytes]", self._process.stdout) as out:
            self.url = out.readline().decode().strip().rpartition(" ")[2]
        if not self.url:
            self.close()
            raise NotAvailable("the world cannot be shown", remedy="`agentworld show` has said why on standard error")
        atexit.register(self._linger)

    def __repr__(self) -> str:
        return self.url

    def close(self) -> None:
        """Ends the page."""
        atexit.unregister(self._linger)
        self._closed.set()
        self._process.terminate()
        self._process.wait()
        self._thread.join()

    def _linger(self) -> None:
        """Keeps the page for who has started a script in a terminal: a fast run is over before a browser is open."""
        if not hasattr(sys, "ps1") and all(stream and stream.isatty() for stream in (sys.stdin, sys.stdout)):
            with contextlib.suppress(KeyboardInterrupt):
                sys.stderr.write(f"the program has ended; {self.url} stays until Ctrl-C\n")
                self._process.wait()
        self.close()

    def _hand_over(self, chain: MemoryChain) -> None:
        count, messages = 0, [encode(chain.genesis)]
        # A pipe that breaks is of a command that has ended, and has printed why.
        with contextlib.suppress(BrokenPipeError), cast("IO[bytes]", self._process.stdin) as pipe:
            while not self._closed.wait(0 if messages else LOOK_SECONDS):
                rest = memoryview(b"".join([len(message).to_bytes(4) + message for message in messages]))
                while rest:
                    rest = rest[pipe.write(rest) :]
                messages = [encode(bundle) for bundle, *_ in chain.blocks[count : count + AT_ONCE]]
                count += len(messages)
