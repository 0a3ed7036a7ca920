"""The in-memory and the file lease store satisfy the contract of a lease store."""

import shutil

import pytest

from agentworld_node.lease.file import FileLeaseStore
from tests.memory_lease import MemoryLease
from tests.unit.node.lease import contract
from tests.unit.node.lease.contract import LeaseLocation

IN_MEMORY = contract.COMMON_CHECKS + contract.CREATION_CHECKS
IN_A_FILE = IN_MEMORY + contract.OUTAGE_CHECKS


@pytest.mark.parametrize("check", IN_MEMORY, ids=lambda check: check.__name__)
async def test_the_memory_store_satisfies_the_contract(check):
    lease = MemoryLease()
    await check(LeaseLocation(lease.store, cut_off=lambda: None))


@pytest.mark.parametrize("check", IN_A_FILE, ids=lambda check: check.__name__)
async def test_the_file_store_satisfies_the_contract(tmp_path, check):
    folder = tmp_path / "shared"
    folder.mkdir()
    await check(LeaseLocation(lambda: FileLeaseStore(folder / "lease.json"), cut_off=lambda: shutil.rmtree(folder)))
