"""Protocol names, topics and error codes are frozen, because a node that changed one could not talk to the others."""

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


def test_request_protocol_names_are_unchanged():
    used = {
        "get_blocks": block_sync.GET_BLOCKS,
        "get_batch": outlines.GET_BATCH,
        "get_content": blobs.GET_CONTENT,
        "get_snapshot": state_sync.GET_SNAPSHOT,
        "get_receipt": backfill.GET_RECEIPT,
        "find_blocks": history_search.FIND_BLOCKS,
        "get_activity": history_search.GET_ACTIVITY,
        "find_snapshot": snapshot_finder.FIND_SNAPSHOT,
        "compare_revocations": protocol(SharedRevocations.request),
        "compare_evidence": protocol(SharedEvidence.request),
        "get_writer": handover.GET_LEADER,
        "transfer_writer": handover.TRANSFER_LEADER,
        "prepare_writer": handover.PREPARE_LEADER,
        "take_writer": handover.TAKE_LEADER,
        "lease_changed": handover.LEASE_CHANGED,
        "get_providers": lookup.GET_PROVIDERS,
        "get_values": lookup.GET_VALUES,
        "put_value": lookup.PUT_VALUE,
        "founding": draft_exchange.FOUNDING,
        "compare_genesis": genesis_check.COMPARE_GENESIS,
        "get_votes": recovery.GET_VOTES,
        "get_time": clocks.GET_TIME,
        "prove_life": instance_guard.PROVE_LIFE,
    }
    assert used == {name: f"/aw/rr/1.0.0/{name}" for name in used}


def test_retired_schema_numbers_are_not_reused():
    assert schema_table().keys().isdisjoint({34, 35})


def test_gossip_topics_are_unchanged():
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


def test_wire_error_codes_and_their_retryable_subset_are_unchanged():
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
def test_every_error_class_keeps_its_code_and_wire_code(kind):
    assert (kind.code, kind.wire) == KINDS[kind]
    assert len({code for code, _ in KINDS.values()}) == len(KINDS)
