"""Check for optional dependencies; the error names the command that installs them."""

from __future__ import annotations

import sys
from importlib.util import find_spec
from typing import Any


def need_extra(extra: str, *modules: str) -> None:
    """Exit with code 1 and an installation hint, unless all ``modules`` of the package extra are installed."""
    if missing := [module for module in modules if find_spec(module) is None]:
        message = f"this program needs packages that are not installed ({', '.join(missing)})"
        sys.exit(f"error: {message}; install them{how_to_install(extra)}")


def how_to_install(extra: str) -> str:
    """Return the end of an error message, with the command that installs an extra of this package.

    The package is not on any index, so the command uses the source from which it was installed.
    """
    import json  # imported lazily, like the others here, to keep startup fast
    from importlib import metadata

    package = next(iter(metadata.distributions(name="agent-world")), None)
    source = package.read_text("direct_url.json") if package else None
    if source is None:
        return f' from a checkout of agent-world: {pip_install()} ".[{extra}]"'
    return f": {pip_install()} {_requirement_for(json.loads(source), extra)}"


def _requirement_for(source: dict[str, Any], extra: str) -> str:
    """Return the pip arguments for an extra of exactly the installed version. ``source`` is its PEP 610 record."""
    from urllib.request import url2pathname

    url = source["url"]
    if source.get("dir_info", {}).get("editable"):
        return f'--editable "{url2pathname(url.removeprefix("file://"))}[{extra}]"'
    if "vcs_info" in source:
        # Use the commit, because a branch may have moved since the installation.
        url = f"{source['vcs_info']['vcs']}+{url}@{source['vcs_info']['commit_id']}"
    if "subdirectory" in source:
        url += f"#subdirectory={source['subdirectory']}"
    return f'"agent-world[{extra}] @ {url}"'


def libp2p_notice() -> str:
    """Return a notice that libp2p is missing, with the command that installs it, or "" if it is installed."""
    if find_spec("libp2p"):
        return ""
    # Installing the extra would pull in all dependencies of libp2p, which need a compiler (see pyproject.toml).
    dependencies = '"anyio>=4.0" "multiaddr>=0.2,<0.3" "noiseprotocol>=0.3" "protobuf>=6.32.1,<7" "trio>=0.30"'
    command = f"{pip_install()} {dependencies} && {pip_install()} --no-deps libp2p==0.8.1"
    return f"libp2p is not installed; install it: {command}"


def pip_install() -> str:
    """Return the command that installs packages into this Python environment. A plain ``pip`` may target another."""
    import shlex
    import shutil
    from pathlib import Path

    environment = Path(sys.prefix)
    if (environment / "pipx_metadata.json").exists():
        return f"pipx runpip {environment.name} install"
    if find_spec("pip") is None and shutil.which("uv"):
        return f"uv pip install --python {shlex.quote(sys.executable)}"
    if Path(shutil.which("pip") or "").parent == environment / "bin":
        return "pip install"
    return f"{shlex.quote(sys.executable)} -m pip install"
