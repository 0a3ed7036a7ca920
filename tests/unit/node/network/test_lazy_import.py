"""A node imports only the parts of libp2p that it uses, and other code in the process can still use the rest."""

import importlib
import subprocess
import sys

import pytest

from agentworld_node.network.libp2p.lazy_import import DEFERRED_MODULES

OTHERS = {"Crypto", "aioquic", "coincurve", "dns", "httpx", "psutil", "requests", "trio_websocket", "zeroconf"}
PROGRAM = """
import sys, agentworld_node.network.libp2p
print(*sys.modules)
import libp2p.network.swarm
print(libp2p.network.swarm.ResourceManager().limits is not None)  # this name was a lazy placeholder until now
from libp2p.rcmgr import ResourceManager
print(ResourceManager().limits is not None)
"""


def test_unused_modules_are_not_imported_until_other_code_in_the_process_uses_them():
    """If a libp2p upgrade fails this test, find out why it imports more, and try to extend ``DEFERRED_MODULES``."""
    result = subprocess.run([sys.executable, "-c", PROGRAM], check=True, capture_output=True, text=True, timeout=240)
    imported, *uses = result.stdout.splitlines()
    assert not (DEFERRED_MODULES | OTHERS) & set(imported.split())
    assert uses == ["True"] * 2


@pytest.mark.parametrize("name", sorted(DEFERRED_MODULES))
def test_every_deferred_module_exists(name):
    try:
        importlib.import_module(name)
    except ModuleNotFoundError as error:
        if str(error.name).partition(".")[0] == name.partition(".")[0]:
            raise
        # Otherwise the missing module belongs to a dependency of libp2p that we do not install.
