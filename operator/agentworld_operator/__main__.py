"""Entry point of ``agentworld-operator`` and ``python -m agentworld_operator``.

A SIGTERM handler is installed before the operator is imported, which takes seconds. In a container the operator is PID
1, and the kernel drops every signal that PID 1 has no handler for.
"""

import gc
import logging
import os
import signal
import sys

from agentworld_util.extras import need_extra


def main() -> None:
    """Run the operator, or exit with installation instructions if its optional dependencies are missing."""
    # Nothing needs a graceful shutdown yet. The event loop replaces this handler when it starts.
    signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
    need_extra("operator", "kopf", "kubernetes")
    gc.disable()  # the imported objects live until exit, so scanning them only takes time
    from agentworld_operator.app import main as run

    gc.freeze()
    gc.enable()
    try:
        run()
    except SystemExit as exit_request:
        if not isinstance(exit_request.code, int):
            raise
        # The graceful shutdown is complete. Skip the interpreter's teardown, which takes seconds and would delay the
        # operator that replaces this one.
        logging.shutdown()
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(exit_request.code)


if __name__ == "__main__":
    main()
