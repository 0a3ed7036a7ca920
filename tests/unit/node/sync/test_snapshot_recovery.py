"""A node that has lost all snapshots, and cannot replay from block 1, fetches a snapshot from its peers."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from agentworld_core.access import AccessPolicy
from agentworld_node.access_file import AccessFile
from agentworld_node.snapshots.recovery import recover_snapshot
from agentworld_node.storage.errors import HistoryMissing
from tests.unit.node.ledger.test_retention import is_stored_elsewhere
from tests.unit.node.maintenance.data_dirs import files_below
from tests.unit.node.material import identity
from tests.unit.node.running import MemoryWorld
from tests.unit.node.storage.damage import flip_blob, lose_blob
from tests.unit.node.sync.test_state_sync import grow
from tests.waiting import eventually


@pytest.fixture
async def lost(alone: MemoryWorld) -> HistoryMissing:
    """Return the startup error of a gateway that started from a snapshot and lost all its snapshots while stopped."""
    (only,) = await alone.start("v0", roles=("validator", "sequencer"), retain_snapshots=1)
    only.node.ledger.retention.is_stored_elsewhere = is_stored_elsewhere
    await grow(alone, "v0", 13)
    (late,) = await alone.start("g0", roles=("gateway",), retain_snapshots=1)
    await alone.height(13)
    ledger = late.node.ledger
    assert ledger.first_height > 1
    # The gateway fetches older blocks in the background, but not their snapshots.
    blobs = {name for height in ledger._world.snapshots() for name in ledger.snapshot_blobs(ledger.block(height))}
    await late.stop()
    for number, name in enumerate(sorted(blobs)):
        (flip_blob if number % 2 else lose_blob)(Path(alone.material.config("g0").data_folder), name)
    with pytest.raises(HistoryMissing) as caught:
        await alone.start("g0", roles=("gateway",))
    return caught.value


@pytest.mark.parametrize("grown", [0, 20])
async def test_a_node_refetches_its_snapshot_or_restarts_from_a_newer_one(alone, lost, grown):
    if grown:
        await grow(alone, "v0", grown, prefix="y")
    config = alone.material.config("g0", roles=("gateway",))
    votes_file = Path(config.data_folder) / "votes.sqlite"
    votes = votes_file.read_bytes()
    await recover_snapshot(config, lost, network=alone.network("g0"))
    assert votes_file.read_bytes() == votes
    (late,) = await alone.start("g0", roles=("gateway",))
    first = alone.nodes["v0"].node.ledger
    await eventually(lambda: late.height == first.height, what="the gateway")
    assert late.node.ledger.chain == first.chain
    assert (late.node.ledger.start_height > 13) == (grown > 0)


async def test_a_gateway_recovers_in_a_closed_network_only_with_the_internal_key(alone, lost, tmp_path):
    policy, path = AccessPolicy(internal_key="a" * 64, peers="Members"), tmp_path / "access.json"
    path.write_text(policy.to_json())
    finder = alone.nodes["v0"].node.peer_finder
    finder.access = lambda: policy
    finder.set_listed_peers(())
    alone.material.write_peers({"v0": 4001})
    config = alone.material.config("g0", roles=("gateway",))
    with pytest.raises(HistoryMissing, match="refused by its peers"):
        await recover_snapshot(config, lost, network=alone.network("g0"), timeout_seconds=0)
    access_file = AccessFile(path, internal_port=0, identity=identity("g0"))
    await recover_snapshot(config, lost, network=alone.network("g0"), access_file=access_file)
    (late,) = await alone.start("g0", roles=("gateway",))
    assert late.height == 13


async def test_recovery_without_peers_reports_a_remedy_and_leaves_the_log_unchanged(
    alone, lost, monkeypatch, text_snapshot
):
    config = alone.material.config("g0", roles=("gateway",))
    await alone.nodes["v0"].stop()
    log = files_below(Path(config.data_folder) / "log")
    with pytest.raises(HistoryMissing) as caught:
        await recover_snapshot(config, lost, network=alone.network("g0"), timeout_seconds=0)
    assert caught.value.remedy == text_snapshot
    assert f"store repair --node-data {config.data_folder}" in str(caught.value)
    assert files_below(Path(config.data_folder) / "log") == log

    # Without a given network, the recovery creates one with the libp2p setting of the world.
    create_network = Mock(side_effect=lambda *_, **__: alone.network("g0"))
    monkeypatch.setattr("agentworld_node.snapshots.recovery.TlsNetwork", create_network)
    for says in (True, False):
        alone.material.write_settings({"network": {"libp2p": says}})
        with pytest.raises(HistoryMissing):
            await recover_snapshot(alone.material.config("g0", roles=("gateway",)), lost, timeout_seconds=0)
        assert create_network.call_args.kwargs["libp2p"]() is says
