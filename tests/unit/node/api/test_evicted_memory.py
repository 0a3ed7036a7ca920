"""The memory of evicted connections returns to the system, even if small objects that last lie between its pieces."""

import platform
import subprocess
import sys

import pytest

from tests.readme import ROOT

PROGRAM = """
import asyncio, os
from agentworld_node.api.budget import BUDGET_BYTES, Account, MemoryBudget
from tests.bench.processes import memory_mib

async def main():
    budget, lasting, before = MemoryBudget(), [], memory_mib(os.getpid())
    while budget.total_bytes <= 1.4 * BUDGET_BYTES:
        headers = []
        for _ in range(10):
            headers.append(b"x" * (100_000 + len(lasting)))
            lasting.append(b"y" * (2_000 + len(lasting)))
        Account(budget, owner="client", disconnect=headers.clear).charge("headers", sum(map(len, headers)))
    full = memory_mib(os.getpid())
    await asyncio.sleep(1)  # the clients stall
    await budget.make_room("client")
    await asyncio.sleep(0)
    print(full - before, full - memory_mib(os.getpid()))

asyncio.run(main())
"""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc's heap is trimmed; run this test on Debian")
def test_evicting_connections_shrinks_the_process():
    output = subprocess.check_output([sys.executable, "-c", PROGRAM], cwd=ROOT, text=True, timeout=120)
    held_mib, returned_mib = map(float, output.split())
    assert returned_mib > held_mib / 2 > 20
