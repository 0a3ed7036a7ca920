"""The command-line programs ``agentworld`` and ``kubectl agentworld``.

This module has their entry points. ``app`` builds the root command, ``registry`` lists the commands, and ``commands``
has one module for each. The plugin is in ``kubectl``. The other modules, and the packages ``dev``, ``governance`` and
``local``, are shared helpers, which never import from ``commands``.
"""

import os
import sys


def main(name: str = "agentworld") -> None:
    """Run the program ``name``, or print which packages to install if its dependencies are missing."""
    try:
        _main(name)
    except KeyboardInterrupt:
        sys.exit(130)  # Interrupted before a command started.
    except SystemExit as system_exit:
        if "obstore" in sys.modules and isinstance(system_exit.code, int):
            # A thread of obstore aborts the process if it runs during interpreter shutdown, so we skip the shutdown.
            sys.stdout.flush()
            os._exit(system_exit.code)
        raise


def kubectl_plugin() -> None:
    """Run ``kubectl agentworld``."""
    main("kubectl agentworld")


def _main(name: str) -> None:
    # The imports are inside this function, so that ``main`` also handles Ctrl-C during them without a traceback.
    import atexit
    import gc
    import io
    import signal

    from agentworld_util.extras import need_extra

    # Imported objects live until exit. With the default threshold of 700, scanning them takes a tenth of the run time.
    gc.set_threshold(30_000)
    atexit.register(gc.freeze)  # collecting them at exit would take another tenth or more
    if os.getpid() == 1:
        # The kernel ignores signals to PID 1 (as in a container) that have no handler. A node later installs its own
        # handler for a clean shutdown.
        signal.signal(signal.SIGTERM, lambda number, _frame: os._exit(128 + number))
    # A stream is None if the shell has closed it, as in `agentworld up >&-`.
    sys.stdout = sys.stdout or open(os.devnull, "w")  # noqa: SIM115 - open until exit
    sys.stderr = sys.stderr or open(os.devnull, "w")  # noqa: SIM115
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            # Escape characters that the terminal's encoding lacks, instead of failing.
            stream.reconfigure(errors="backslashreplace")
    need_extra("node", "typer", "rich", "wasmtime")
    if name == "agentworld" and sys.argv[1:2] == ["node"]:
        from agentworld_cli.foreground import try_run_node_directly

        if try_run_node_directly(sys.argv[1:]):
            return
    if name == "agentworld" and _may_start_supervisor(sys.argv[1:]):
        _run_with_fork_server(name)
    else:
        _run_command(name)


def _may_start_supervisor(words: list[str]) -> bool:
    return words[:1] in (["up"], ["dev"]) and {"--dry-run", "-h", "--help"}.isdisjoint(words)


def _run_with_fork_server(name: str) -> None:
    """Run a command whose child processes share its imports. It has not read any manifest or key yet."""
    import gc

    gc.disable()  # the imported objects live until exit, and a later collection would copy the shared memory
    # The CLI's own modules come later, because they adapt to the terminal, which the child processes do not have.
    import agentworld_supervisor.supervisor  # noqa: F401
    from agentworld_supervisor.launcher import FORK_SERVER

    gc.freeze()
    gc.enable()
    FORK_SERVER.fork_from_here()
    try:
        _run_command(name)
    finally:
        FORK_SERVER.close()


def _run_command(name: str) -> None:
    from agentworld_cli import lazy_imports

    is_lazy = name == "agentworld" and lazy_imports.enable_for(sys.argv[1:])
    from agentworld_cli.error_handler import guarded
    from agentworld_cli.release import checked_version, checks_data_format, print_version
    from agentworld_cli.stored_help import find_help

    if (help_text := find_help(name, sys.argv[1:])) is not None:
        guarded(lambda: sys.stdout.write(f"{help_text}\n"))
        return
    if name == "agentworld" and sys.argv[1:] in (["version"], ["--version"]) and not checks_data_format():
        guarded(lambda: print_version(checked_version()))  # the parser of arguments is slow to import
        return
    from agentworld_cli.app import main as run

    if is_lazy:
        # Its import makes rich and logging escape control characters, which must happen before their first use.
        import agentworld_cli.output  # noqa: F401
    if name == "agentworld":
        run()
    else:
        from agentworld_cli.kubectl.commands import plugin

        run(plugin)
