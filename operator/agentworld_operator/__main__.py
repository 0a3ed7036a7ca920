"""Entry point of ``agentworld-operator`` and ``python -m agentworld_operator``.

It can be ended while it is still being loaded: in a container it is process 1, for which the kernel drops every signal
without a handler, and loading takes seconds.
"""

import logging
import os
import signal
import sys

from agentworld_client.util.extras import need_extra


def main() -> None:
    """Runs the operator, or says what to install where only the base package is."""
    # Nothing has begun that would have to be ended in order.
    signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
    need_extra("operator", "kopf", "kubernetes")
    from agentworld_operator.app import main as run

    try:
        run()
    except SystemExit as end:
        if not isinstance(end.code, int):
            raise
        # All has ended in order. To take apart what was loaded takes Python seconds, for which the next operator waits.
        logging.shutdown()
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(end.code)


if __name__ == "__main__":
    main()
