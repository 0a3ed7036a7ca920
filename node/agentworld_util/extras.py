"""Check for optional dependencies; the error names the command that installs them."""

from __future__ import annotations

import shlex
import sys
from importlib.util import find_spec


def need_extra(extra: str, *modules: str) -> None:
    """Exit with code 1 and an installation hint, unless all ``modules`` of the package extra are installed."""
    if missing := [module for module in modules if find_spec(module) is None]:
        message = f"this program needs packages that are not installed ({', '.join(missing)})"
        sys.exit(f"error: {message}; install them{how_to_install(extra)}")


def how_to_install(extra: str) -> str:
    """Return the end of an error message, with the command that installs an extra. The package is on no index."""
    return " from a checkout of agent-world: " + _build_command(f'".[{extra}]"')


def libp2p_notice() -> str:
    """Return a notice that libp2p is missing, with the command that installs it, or "" if it is installed."""
    if find_spec("libp2p"):
        return ""
    # Most dependencies that libp2p declares are not needed, and some need a compiler (see pyproject.toml).
    dependencies = '"anyio>=4.0" "multiaddr>=0.3,<0.4" "noiseprotocol>=0.3" "protobuf>=6.32.1,<7" "trio>=0.30"'
    return f"libp2p is not installed; install it: {_build_command(dependencies, '--no-deps libp2p==0.8.1')}"


def _build_command(*installs: str) -> str:
    """Return a command that runs ``pip install`` with each of the argument strings, in this Python's environment.

    A plain ``pip`` would miss an environment of pipx or uv, and the latter has no pip until ``ensurepip`` has run.
    """
    python = shlex.quote(sys.executable)
    return " && ".join([f"{python} -m ensurepip", *(f"{python} -m pip install {words}" for words in installs)])
