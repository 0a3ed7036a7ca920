"""Entry points of the commands ``agentworld`` and ``kubectl agentworld``."""

import os
import sys


def main(name: str = "agentworld") -> None:
    """Runs the command line of a name, or says what to install where only the base package is."""
    try:
        _main(name)
    except KeyboardInterrupt:
        sys.exit(130)  # before any command could begin
    except ImportError as error:  # before a command could begin, and with it the guard that prints errors
        from agentworld_node.util.interpreter import explain_import_error

        if (explained := explain_import_error(error)) is None:
            raise
        sys.exit(f"error ({explained.code}) {explained}")
    except SystemExit as end:
        if "obstore" in sys.modules and isinstance(end.code, int):
            # A thread of this library that meets the end of the interpreter aborts the process.
            sys.stdout.flush()
            os._exit(end.code)
        raise


def kubectl_plugin() -> None:
    """Runs ``kubectl agentworld``."""
    main("kubectl agentworld")


def _main(name: str) -> None:
    # All imports stand here, so that Ctrl-C while they run shows no traceback either.
    import gc
    import io
    import signal

    from agentworld_client.util.extras import need_extra

    # What is imported stays: looking for garbage in it every 700 objects takes a tenth of the time.
    gc.set_threshold(30_000)
    if os.getpid() == 1:
        # The kernel drops signals for the first process of a container that have no handler. A node sets a better one.
        signal.signal(signal.SIGTERM, lambda number, _frame: os._exit(128 + number))
    # Python has no stream where the shell has closed it, as in `agentworld up >&-`.
    sys.stdout = sys.stdout or open(os.devnull, "w")  # noqa: SIM115 - until the end
    sys.stderr = sys.stderr or open(os.devnull, "w")  # noqa: SIM115
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            # What a terminal cannot show is no reason to end.
            stream.reconfigure(errors="backslashreplace")
    need_extra("node", "typer", "rich", "wasmtime")
    if name == "agentworld" and sys.argv[1:2] == ["node"]:
        from agentworld_node.cli.foreground import run_plain_words

        if run_plain_words(sys.argv[1:]):
            return
    from agentworld_node.cli.app import main as run

    if name == "agentworld":
        run()
    else:
        from agentworld_node.cli.kubectl_commands import plugin

        run(plugin)
