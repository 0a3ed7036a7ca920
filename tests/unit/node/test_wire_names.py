"""Protocol names, topics and error codes are frozen, because a node that changed one could not talk to the others."""

from __future__ import annotations

import pytest

from agentworld_core.codec import schema_table
from agentworld_core.errors import (
    RETRYABLE_WIRE_CODES,
    WIRE_CODES,
    ActorLimit,
    AgentWorldError,
    Busy,
    Expired,
    HashMismatch,
    InvalidField,
    InvalidSignature,
    KeyRevoked,
    MalformedEncoding,
    NotAvailable,
    NotFound,
    RateLimited,
    StateFull,
    StateMismatch,
    TimedOut,
    Unauthorized,
    Unsupported,
)
from agentworld_core.ids import TOPICS, protocol
from agentworld_core.ledger.errors import DirectoryPending, ExecutionMismatch, HeadConflict
from agentworld_core.world.modules.sandbox import SandboxMissing
from agentworld_node.consensus import outlines, recovery
from agentworld_node.lease import handover
from agentworld_node.membership import draft_exchange
from agentworld_node.membership.service import SharedRevocations
from agentworld_node.network import instance_guard, lookup
from agentworld_node.network.interface import PeerRefused, PeerUnavailable
from agentworld_node.snapshots import finder as snapshot_finder
from agentworld_node.storage.errors import BlobNotFound, InvalidBlobHash, StorageFull
from agentworld_node.sync import backfill, blobs, block_sync, clocks, genesis_check, history_search, state_sync
from agentworld_node.sync.evidence import SharedEvidence


def test_request_protocol_names_are_unchanged() -> None:
    used = [
        block_sync.GET_BLOCKS,
        outlines.GET_BATCH,
        blobs.GET_CONTENT,
        state_sync.GET_SNAPSHOT,
        backfill.GET_RECEIPT,
        history_search.FIND_BLOCKS,
        history_search.GET_ACTIVITY,
        snapshot_finder.FIND_SNAPSHOT,
        protocol(SharedRevocations.request),
        protocol(SharedEvidence.request),
        handover.GET_LEADER,
        handover.TRANSFER_LEADER,
        handover.PREPARE_LEADER,
        handover.TAKE_LEADER,
        handover.LEASE_CHANGED,
        lookup.GET_PROVIDERS,
        lookup.GET_VALUES,
        lookup.PUT_VALUE,
        draft_exchange.FOUNDING,
        genesis_check.COMPARE_GENESIS,
        recovery.GET_VOTES,
        clocks.GET_TIME,
        instance_guard.PROVE_LIFE,
    ]
    assert used == [
        "/aw/rr/1.0.0/get_blocks",
        "/aw/rr/1.0.0/get_batch",
        "/aw/rr/1.0.0/get_content",
        "/aw/rr/1.0.0/get_snapshot",
        "/aw/rr/1.0.0/get_receipt",
        "/aw/rr/1.0.0/find_blocks",
        "/aw/rr/1.0.0/get_activity",
        "/aw/rr/1.0.0/find_snapshot",
        "/aw/rr/1.0.0/compare_revocations",
        "/aw/rr/1.0.0/compare_evidence",
        "/aw/rr/1.0.0/get_writer",
        "/aw/rr/1.0.0/transfer_writer",
        "/aw/rr/1.0.0/prepare_writer",
        "/aw/rr/1.0.0/take_writer",
        "/aw/rr/1.0.0/lease_changed",
        "/aw/rr/1.0.0/get_providers",
        "/aw/rr/1.0.0/get_values",
        "/aw/rr/1.0.0/put_value",
        "/aw/rr/1.0.0/founding",
        "/aw/rr/1.0.0/compare_genesis",
        "/aw/rr/1.0.0/get_votes",
        "/aw/rr/1.0.0/get_time",
        "/aw/rr/1.0.0/prove_life",
    ]


def test_retired_schema_numbers_are_not_reused() -> None:
    assert schema_table().keys().isdisjoint({34, 35})


def test_gossip_topics_are_unchanged() -> None:
    assert set(TOPICS) == {
        "action",
        "action.origins",
        "block",
        "head",
        "event",
        "membership",
        "membership.draft",
        "membership.revoke",
        "membership.reconcile",
        "consensus.preview",
        "consensus.proposal",
        "consensus.offer",
        "consensus.outline",
        "consensus.omissions",
        "consensus.disputes",
        "consensus.vote",
        "consensus.evidence",
    }


def test_wire_error_codes_and_their_retryable_subset_are_unchanged() -> None:
    assert {
        "ERR_NOT_FOUND",
        "ERR_BAD_REQUEST",
        "ERR_INVALID_HASH",
        "ERR_STATE_MISMATCH",
        "ERR_UNSUPPORTED",
        "ERR_UNAUTHORIZED",
        "ERR_BUSY",
        "ERR_RATE_LIMITED",
        "ERR_TIMEOUT",
        "ERR_NOT_AVAILABLE",
    } == WIRE_CODES
    assert {"ERR_BUSY", "ERR_RATE_LIMITED", "ERR_TIMEOUT", "ERR_NOT_AVAILABLE"} == RETRYABLE_WIRE_CODES


KINDS: dict[type[AgentWorldError], tuple[str, str]] = {
    NotFound: ("not_found", "ERR_NOT_FOUND"),
    BlobNotFound: ("blob_not_found", "ERR_NOT_FOUND"),
    HashMismatch: ("hash_mismatch", "ERR_INVALID_HASH"),
    InvalidBlobHash: ("blob_hash_invalid", "ERR_INVALID_HASH"),
    StateMismatch: ("state_mismatch", "ERR_STATE_MISMATCH"),
    ExecutionMismatch: ("execution_mismatch", "ERR_STATE_MISMATCH"),
    HeadConflict: ("head_conflict", "ERR_STATE_MISMATCH"),
    DirectoryPending: ("directory_pending", "ERR_STATE_MISMATCH"),
    InvalidField: ("invalid_field", "ERR_BAD_REQUEST"),
    MalformedEncoding: ("malformed_encoding", "ERR_BAD_REQUEST"),
    InvalidSignature: ("invalid_signature", "ERR_UNAUTHORIZED"),
    Unauthorized: ("unauthorized", "ERR_UNAUTHORIZED"),
    KeyRevoked: ("key_revoked", "ERR_UNAUTHORIZED"),
    Unsupported: ("unsupported", "ERR_UNSUPPORTED"),
    Busy: ("busy", "ERR_BUSY"),
    RateLimited: ("rate_limited", "ERR_RATE_LIMITED"),
    ActorLimit: ("actor_limit", "ERR_RATE_LIMITED"),
    StateFull: ("state_full", "ERR_BAD_REQUEST"),
    TimedOut: ("timed_out", "ERR_TIMEOUT"),
    Expired: ("action_expired", "ERR_TIMEOUT"),
    NotAvailable: ("not_available", "ERR_NOT_AVAILABLE"),
    PeerUnavailable: ("peer_unavailable", "ERR_NOT_AVAILABLE"),
    PeerRefused: ("peer_refused", "ERR_UNAUTHORIZED"),
    StorageFull: ("storage_full", "ERR_NOT_AVAILABLE"),
    SandboxMissing: ("sandbox_missing", "ERR_NOT_AVAILABLE"),
}


@pytest.mark.parametrize("kind", KINDS, ids=lambda kind: kind.__name__)
def test_every_error_class_keeps_its_code_and_wire_code(kind: type[AgentWorldError]) -> None:
    assert (kind.code, kind.wire) == KINDS[kind]
    assert len({code for code, _ in KINDS.values()}) == len(KINDS)
