"""Show an in-process world on the web page.

``agentworld show`` runs as a child process. It reads the genesis and then each block from its standard input, as
messages with a 4-byte length prefix. Before each group of blocks it gets the world's height, so that it can tell
readers how far it is behind.
"""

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
from agentworld_util.child_process import agentworld_command

# The interval at which the sender thread polls for new blocks.
LOOK_SECONDS = 0.05
# The maximum number of blocks in one write to the pipe.
AT_ONCE = 64
HEIGHT_BYTES = 8


class Shown:
    """A running web page for a world, as returned by ``World.show``.

    ``url`` is a link with a random token, for a browser or as the gateway address of a client. The page is served until
    ``close`` is called or the program ends. A background thread sends it the blocks, so it never delays the world.
    """

    def __init__(self, chain: MemoryChain, port: int):
        command = agentworld_command("show", "-", "--port", str(port))
        # Start a new session, so that Ctrl-C in a notebook interrupts the cell but does not stop the page.
        self._process = subprocess.Popen(  # noqa: S603 - our own command, no shell
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0, start_new_session=True
        )
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._send_blocks, args=(chain,), name="show", daemon=True)
        self._thread.start()
        with cast("IO[bytes]", self._process.stdout) as out:
            self.url = out.readline().decode().strip().rpartition(" ")[2]
        if not self.url:
            self.close()
            raise NotAvailable(
                "the web UI failed to start", remedy="see the output of `agentworld show` on standard error"
            )
        atexit.register(self._close_at_exit)

    def __repr__(self) -> str:
        return self.url

    def close(self) -> None:
        """Stop serving the page, and wait for its process to exit."""
        atexit.unregister(self._close_at_exit)
        self._closed.set()
        self._process.terminate()
        self._process.wait()
        self._thread.join()

    def _close_at_exit(self) -> None:
        """Close the page at exit, but wait for Ctrl-C first if the program is a script in a terminal.

        A fast run would otherwise end before the user has opened a browser.
        """
        if not hasattr(sys, "ps1") and all(stream and stream.isatty() for stream in (sys.stdin, sys.stdout)):
            with contextlib.suppress(KeyboardInterrupt):
                sys.stderr.write(f"the program has finished; serving {self.url} until Ctrl-C\n")
                self._process.wait()
        self.close()

    def _send_blocks(self, chain: MemoryChain) -> None:
        """Send the genesis and then each block to the child process, until the page is closed."""
        sent_blocks, messages = 0, [encode(chain.genesis), len(chain.blocks).to_bytes(HEIGHT_BYTES)]
        # A broken pipe means that the child process has exited, and it has already printed the reason.
        with contextlib.suppress(BrokenPipeError), cast("IO[bytes]", self._process.stdin) as pipe:
            while not self._closed.wait(0 if messages else LOOK_SECONDS):
                unsent = memoryview(b"".join([len(message).to_bytes(4) + message for message in messages]))
                while unsent:
                    unsent = unsent[pipe.write(unsent) :]
                messages = [encode(bundle) for bundle, *_ in chain.blocks[sent_blocks : sent_blocks + AT_ONCE]]
                sent_blocks += len(messages)
                if messages:
                    messages.insert(0, len(chain.blocks).to_bytes(HEIGHT_BYTES))
