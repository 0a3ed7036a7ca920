"""The periodic work for a bucket does not grow with the number of revocations."""

import pytest

from agentworld_node.backup import read_back
from agentworld_node.backup.scan import BucketScanner
from tests.unit.core.membership.worlds import statement
from tests.unit.node.backup import test_segments
from tests.unit.node.backup.test_scan import damage, fill
from tests.unit.node.backup.test_uploader import SPEC

pytestmark = pytest.mark.real_time

bucket, ledgers = test_segments.bucket, test_segments.ledgers


async def test_scans_read_the_documents_in_turn_and_repair_all(bucket, monkeypatch):
    monkeypatch.setattr(read_back, "DOCUMENTS_PER_SCAN", 6)
    node = await fill(bucket)
    for number in range(24):
        node.ledger.revocations.add(statement(f"{number:032x}", "gov"))
    assert (await node.upload_documents(), await node.upload_documents()) == (True, False)
    scanner, intact = BucketScanner(node.ledger), await damage(bucket, "/revocations/")
    for _ in range(3):
        bucket.downloads.clear()
        await scanner.scan(node, SPEC)
        assert len(intact.keys() & set(bucket.downloads)) == 12
    assert {path: await bucket.get(path) for path in intact} == intact
    await bucket.lose("/revocations/")
    await scanner.scan(node, SPEC)
    await node.upload_documents()
    assert set(await bucket.paths("/revocations/")) == intact.keys()
