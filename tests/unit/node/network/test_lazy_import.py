"""A node imports only the parts of libp2p that it uses, and other code in the process can still use the rest."""

from __future__ import annotations

import importlib
import subprocess
import sys

import pytest

from agentworld_node.network.libp2p.lazy_import import DEFERRED_MODULES

OTHERS = {"Crypto", "aioquic", "coincurve", "dns", "httpx", "psutil", "requests", "trio_websocket", "zeroconf"}


def printed(program: str) -> list[str]:
    command = [sys.executable, "-c", f"import sys, agentworld_node.network.libp2p\n{program}"]
    return subprocess.run(command, check=True, capture_output=True, text=True, timeout=240).stdout.split()


@pytest.mark.slow
def test_unused_modules_are_not_imported() -> None:
    """If a libp2p upgrade fails this test, find out why it imports more, and try to extend ``DEFERRED_MODULES``."""
    assert not (DEFERRED_MODULES | OTHERS) & set(printed("print(*sys.modules)"))


@pytest.mark.parametrize("name", sorted(DEFERRED_MODULES))
def test_every_deferred_module_exists(name: str) -> None:
    try:
        importlib.import_module(name)
    except ModuleNotFoundError as error:
        if str(error.name).partition(".")[0] == name.partition(".")[0]:
            raise
        # Otherwise the missing module belongs to a dependency of libp2p that we do not install.


@pytest.mark.slow
def test_deferred_modules_still_work_for_other_code_in_the_process() -> None:
    program = """
import libp2p.network.swarm
print(libp2p.network.swarm.ResourceManager().limits is not None)  # this name was a lazy placeholder until now
from libp2p.rcmgr import ResourceManager
print(ResourceManager().limits is not None)
"""
    assert printed(program) == ["True"] * 2
