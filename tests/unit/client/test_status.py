"""The node status document: its released format, parsing across versions, and the storage summary."""

import dataclasses
import json
from typing import Any

import pytest

from agentworld_client.nodes.status import (
    IN_SYNC,
    NO_PEER,
    ActiveModule,
    AlertsState,
    Epoch,
    EvidenceSummary,
    FailingRule,
    FuelUse,
    Head,
    LastAlert,
    MemberRevocations,
    MemberSeen,
    NodeStatus,
    OpenProposal,
    Reconciliation,
    ReplayState,
    SinkState,
    StorageSummary,
    UnrecordedBan,
    storage_of,
)
from agentworld_core.consensus.status import ProgressVerdict

DOCUMENT: dict[str, Any] = {
    "world_id": "aurora",
    "node_id": "aurora-0",
    "roles": ["validator", "sequencer"],
    "peer_id": "12D3",
    "version": "0.1.0",
    "genesis_hash": "a" * 64,
    "rules": 3,
    "data_format": 2,
    "engine": "wasmtime 51.0.0 on aarch64",
    "engine_problem": "cannot map executable memory",
    "uptime_ms": 5000,
    "peak_memory_bytes": 90_000_000,
    "head": {"height": 7, "block_hash": "b" * 64, "state_root": "c" * 64, "time_ms": 9, "term": 2, "signers": 3},
    "first_height": 2,
    "directory": {"epoch": 4, "hash": "d" * 64, "effective_height": 5},
    "upgrade_due": False,
    "pending_directory": {"epoch": 5, "hash": "e" * 64, "effective_height": 9},
    "revocations": {
        "set_hash": "f" * 64,
        "count": 300,
        "key_ids": ["0" * 32],
        "checkpoint_ms": 3,
        "reconciliation": {
            "compared_ms": 4,
            "next_ms": 5,
            "members": [{"node_id": "aurora-1", "state": "diverged", "since_ms": 2}],
            "merged": 1,
        },
    },
    "signing": {
        "active_key_id": "1" * 32,
        "available_key_ids": ["0" * 32, "1" * 32],
        "problems": ["g2.pem cannot be read"],
        "voting": True,
    },
    "writer": {"holder": "aurora-1", "term": 2},
    "sync": {
        "state": "lagging",
        "reason": "1 block behind",
        "kind": "behind",
        "lag": 1,
        "behind": True,
        "regaining": True,
        "network_height": 8,
    },
    "consensus": {"state": "Prevotes", "message": "waits", "stalled": True},
    "proposer": {"beat_problem": "the beat is postponed", "action_problem": "an action was set aside"},
    "mempool": {"actions": 6, "throttled_players": ["eve"]},
    "peers": {"connected": ["12D4", "12D5"], "expected": 3, "link_problem": "the link to aurora-1 is slow"},
    "members": [
        {
            "node_id": "aurora-1",
            "height": 7,
            "connected": True,
            "in_step": True,
            "clock_offset_ms": -12,
            "other_genesis_hash": "",
        }
    ],
    "modules": [
        {
            "module_id": "town",
            "version": "1.0.0",
            "since_height": 4,
            "failing_rules": [{"trigger": "beat", "code": "trap", "place": 'File "a.py", line 2', "error": "KeyError"}],
            "hides": ["rows"],
        }
    ],
    "open_proposals": [{"number": 3, "state": "shadowed", "key_ids": ["ab" * 16]}],
    "storage": {
        "state": "ok",
        "used_percent": 81,
        "seconds_left": 600,
        "checked": True,
        "missing": 2,
        "bucket_complete": True,
        "bucket_problem": "is full",
        "bucket_damaged": True,
        "bucket_keys": True,
        "bucket_complete_ms": 9,
        "bucket_height": 6,
        "bucket_needs_takeover": True,
        "bucket_needed_blocks": 2,
        "bucket_needed_ms": 60_000,
        "bucket_late": "one block is on its way",
        "recovery_point_ms": 30_000,
        "bucket_other_worlds": ["ef" * 32],
    },
    "state": {"bytes": 4096, "limit_bytes": 65536},
    "fuel": {"limit": 9, "modules": [{"module_id": "lake", "peak": 5, "limit": 8}]},
    "evidence": [
        {
            "hash": "9" * 64,
            "validator_id": "aurora-2",
            "key_id": "7" * 32,
            "height": 3,
            "term": 1,
            "attempt": 0,
            "phase": 1,
            "first_block_hash": "8" * 64,
            "second_block_hash": None,
        }
    ],
    "access_revision": "9251d7a054647ea4",
    "settings_revision": "5c0e1b7d22a94f36",
    "issuer_problem": "pending",
    "unrecorded_bans": [{"ban_id": "0a", "agent_ids": ["eve"]}],
    "alerts": {
        "accepted": 9,
        "delivered": 4,
        "pending": 2,
        "dead": 2,
        "dropped": 1,
        "suppressed": 7,
        "last": [{"node_id": "aurora-1", "code": "reconcile_diverged", "raised_ms": 6}],
        "sinks": [{"name": "log", "error": ""}, {"name": "webhook", "error": "no answer"}],
        "replay": {
            "last_ms": 7,
            "next_ms": 8,
            "prefer_capacity_evicted": True,
            "replayed": 3,
            "term": 2,
            "decision": "64 a run",
        },
    },
}
STATUS = NodeStatus(
    world_id="aurora",
    node_id="aurora-0",
    roles=("validator", "sequencer"),
    peer_id="12D3",
    version="0.1.0",
    genesis_hash="a" * 64,
    rules=3,
    data_format=2,
    engine="wasmtime 51.0.0 on aarch64",
    engine_problem="cannot map executable memory",
    uptime_ms=5000,
    peak_memory_bytes=90_000_000,
    head=Head(height=7, block_hash="b" * 64, state_root="c" * 64, time_ms=9, term=2, signers=3),
    first_height=2,
    directory=Epoch(epoch=4, hash="d" * 64, effective_height=5),
    pending=Epoch(epoch=5, hash="e" * 64, effective_height=9),
    revoked_set_hash="f" * 64,
    revoked_count=300,
    revoked=("0" * 32,),
    checkpoint_ms=3,
    reconciliation=Reconciliation(
        compared_ms=4,
        next_ms=5,
        members=(MemberRevocations(node_id="aurora-1", state="diverged", since_ms=2),),
        merged=1,
    ),
    active_key_id="1" * 32,
    available_key_ids=("0" * 32, "1" * 32),
    key_problems=("g2.pem cannot be read",),
    voting=True,
    leader="aurora-1",
    leader_term=2,
    sync_state="lagging",
    sync_reason="1 block behind",
    sync_kind="behind",
    lag=1,
    behind=True,
    regaining=True,
    network_height=8,
    progress=ProgressVerdict(state="Prevotes", message="waits", stalled=True),
    beat_problem="the beat is postponed",
    action_problem="an action was set aside",
    mempool_actions=6,
    throttled_players=("eve",),
    connected_peers=("12D4", "12D5"),
    expected_peers=3,
    link_problem="the link to aurora-1 is slow",
    members=(MemberSeen(node_id="aurora-1", height=7, connected=True, in_step=True, clock_offset_ms=-12),),
    open_proposals=(OpenProposal(number=3, state="shadowed", key_ids=("ab" * 16,)),),
    modules=(
        ActiveModule(
            module_id="town",
            version="1.0.0",
            since_height=4,
            failing_rules=(FailingRule(trigger="beat", code="trap", place='File "a.py", line 2', error="KeyError"),),
            hides=("rows",),
        ),
    ),
    storage_state="ok",
    storage_used_percent=81,
    storage_seconds_left=600,
    storage_checked=True,
    storage_missing=2,
    bucket_complete=True,
    bucket_problem="is full",
    bucket_damaged=True,
    bucket_keys=True,
    bucket_complete_ms=9,
    bucket_height=6,
    bucket_needed_blocks=2,
    bucket_needed_ms=60_000,
    bucket_needs_takeover=True,
    bucket_late="one block is on its way",
    recovery_point_ms=30_000,
    bucket_other_worlds=("ef" * 32,),
    state_bytes=4096,
    state_limit_bytes=65536,
    fuel_limit=9,
    fuel_uses=(FuelUse(module_id="lake", peak=5, limit=8),),
    evidence=(
        EvidenceSummary(
            hash="9" * 64,
            validator_id="aurora-2",
            key_id="7" * 32,
            height=3,
            term=1,
            phase=1,
            first_block_hash="8" * 64,
        ),
    ),
    access_revision="9251d7a054647ea4",
    settings_revision="5c0e1b7d22a94f36",
    issuer_problem="pending",
    unrecorded_bans=(UnrecordedBan(ban_id="0a", agent_ids=("eve",)),),
    alerts=AlertsState(
        accepted=9,
        delivered=4,
        pending=2,
        dead=2,
        dropped=1,
        suppressed=7,
        last=(LastAlert(node_id="aurora-1", code="reconcile_diverged", raised_ms=6),),
        sinks=(SinkState(name="log"), SinkState(name="webhook", error="no answer")),
        replay=ReplayState(
            last_ms=7,
            next_ms=8,
            prefer_capacity_evicted=True,
            replayed=3,
            term=2,
            decision="64 a run",
        ),
    ),
)


def test_a_status_has_every_key_and_parses_without_the_empty_ones():
    document = NodeStatus().to_json()
    assert document.pop("settings_revision") == ""
    assert document["sync"].pop("kind") is None
    assert document["storage"].pop("bucket_needs_takeover") is False
    assert NodeStatus.from_json(document) == NodeStatus()


def test_status_round_trips_in_the_released_format():
    assert json.loads(json.dumps(STATUS.to_json())) == DOCUMENT
    assert NodeStatus.from_json(DOCUMENT) == STATUS


def test_a_node_that_does_not_report_its_modules_differs_from_one_that_has_none():
    assert (NodeStatus.from_json({}).modules, NodeStatus.from_json({"modules": []}).modules) == (None, ())


def test_unknown_values_are_serialized_as_null():
    document = NodeStatus(node_id="aurora-0").to_json()
    assert document["pending_directory"] is None
    assert document["signing"]["active_key_id"] is None
    assert document["writer"] == {"holder": None, "term": 0}
    assert document["sync"]["reason"] is None
    assert NodeStatus.from_json(document) == NodeStatus(node_id="aurora-0")


def test_a_node_is_judged_by_the_kind_of_its_reason_and_not_by_the_text():
    assert not NodeStatus(sync_reason=f"{NO_PEER}: cannot resolve a name").awaits_quorum
    assert NodeStatus(sync_reason="another text", sync_kind="no_quorum").awaits_quorum
    assert not NodeStatus(sync_reason=NO_PEER, sync_kind="behind").awaits_quorum


def test_extra_and_missing_fields_are_tolerated():
    newer = {**DOCUMENT, "weather": "fine", "head": {**DOCUMENT["head"], "colour": 3}}
    assert NodeStatus.from_json(newer) == STATUS
    older = {name: value for name, value in DOCUMENT.items() if name not in ("consensus", "evidence", "storage")}
    status = NodeStatus.from_json(older)
    assert (status.head, status.progress, status.evidence, status.storage_state) == (STATUS.head, None, (), "")


@pytest.mark.parametrize(
    "junk",
    [
        None,
        [],
        "status",
        7,
        {},
        {"head": 5},
        {"head": {"height": -1, "block_hash": "x"}},
        {"signing": {"voting": 1}},
        {"head": {"height": 2**70}},
        {"revocations": {"key_ids": ["zz", 3, None]}},
        {"evidence": ["x", 1]},
        {"writer": {"holder": None, "term": True}},
        {"pending_directory": []},
        {"consensus": {"state": "no word", "message": "m", "stalled": True}},
        {"consensus": ["Idle"]},
    ],
)
def test_malformed_document_parses_as_an_empty_status(junk):
    assert NodeStatus.from_json(junk) == NodeStatus(node_id="")


def test_node_counts_as_a_copy_only_with_the_storage_role_and_a_checked_complete_disk():
    holder = NodeStatus(roles=("validator", "storage"), storage_checked=True)
    members = {
        "a": holder,
        "b": dataclasses.replace(holder, storage_missing=7),
        "c": None,
        "d": dataclasses.replace(holder, roles=("validator",)),
        "e": dataclasses.replace(holder, storage_checked=False),
    }
    expected = StorageSummary(holders=1, wanted=3, missing=7, pending_nodes=("b", "c", "e"))
    assert storage_of(members, ["a", "b", "c", "e"]) == expected
    assert storage_of({"a": holder}, ["a"]) == StorageSummary(holders=1, wanted=1)


def test_bucket_counts_as_a_copy_only_if_a_complete_node_confirms_it():
    partly = NodeStatus(roles=("validator", "storage"), bucket_complete=True, bucket_keys=True)
    assert storage_of({"a": partly}, []) == StorageSummary(wanted=1)
    holder = dataclasses.replace(partly, storage_checked=True)
    failing = dataclasses.replace(partly, bucket_complete=False, bucket_problem="is full")
    expected = StorageSummary(holders=2, wanted=2, bucket_complete=True, bucket_problem="is full")
    assert storage_of({"a": holder, "b": failing}, []) == expected


def test_bucket_is_needed_until_one_storage_node_has_the_history():
    slow = NodeStatus(roles=("storage",), bucket_needed_blocks=9, bucket_needed_ms=5)
    fast = NodeStatus(roles=("storage",), bucket_needed_blocks=4, bucket_needed_ms=2)
    found = storage_of({"a": slow, "b": fast, "c": NodeStatus(roles=("validator",))}, [])
    assert (found.bucket_needed_blocks, found.bucket_needed_ms) == (4, 2)
    assert not storage_of({"a": slow, "b": NodeStatus(roles=("storage",))}, []).bucket_needed_blocks


def test_late_backup_is_reported_only_if_every_storage_node_is_late():
    late = NodeStatus(roles=("validator", "storage"), bucket_height=4, bucket_late="no block after 4 is there yet")
    found = storage_of({"a": late, "b": late, "c": None, "d": NodeStatus(roles=("validator",))}, [])
    assert (found.bucket_height, found.bucket_problem) == (4, "no block after 4 is there yet")
    well = dataclasses.replace(late, bucket_height=9, bucket_late="")
    found = storage_of({"a": late, "b": well}, [])
    assert (found.bucket_height, found.bucket_problem) == (9, "")


def test_node_that_has_fallen_behind_does_not_hide_a_late_backup():
    behind = NodeStatus(roles=("storage",), storage_checked=True, bucket_complete=True, bucket_keys=True)
    late = dataclasses.replace(behind, sync_state=IN_SYNC, bucket_complete=False, bucket_late="is late")
    found = storage_of({"a": behind, "b": late}, [])
    assert (found.bucket_problem, found.bucket_complete, found.holders) == ("is late", False, 2)


def test_one_node_that_has_found_damage_overrules_the_others():
    unaware = NodeStatus(roles=("storage",), storage_checked=True, bucket_complete=True, bucket_complete_ms=9)
    aware = NodeStatus(roles=("storage",), bucket_damaged=True, bucket_problem="is damaged", bucket_complete_ms=4)
    found = storage_of({"a": unaware, "b": aware}, [], has_own_keys=True)
    assert (found.bucket_problem, found.bucket_complete, found.bucket_complete_ms) == ("is damaged", False, 4)
    assert found.holders == 1


def test_bucket_without_a_key_backup_counts_only_if_the_user_supplied_the_keys(text_snapshot):
    holder = NodeStatus(roles=("validator", "storage"), bucket_complete=True, storage_checked=True)
    found = storage_of({"a": holder}, [])
    assert (found.holders, found.bucket_complete) == (1, True)
    assert "spec.backup.recipients" in found.bucket_problem
    assert found.bucket_problem == text_snapshot
    found = storage_of({"a": holder}, [], has_own_keys=True)
    assert (found.holders, found.bucket_problem) == (2, "")
