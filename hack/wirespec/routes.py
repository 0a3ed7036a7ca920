"""The tables behind the wire reference: where each message is sent or stored, its size limit, and its signer.

These facts cannot be derived from the message classes, so the tables are maintained manually.
"""

from __future__ import annotations

import dataclasses

from agentworld_client.connection.transport import MAX_ANSWER_BYTES
from agentworld_core.blob_protocol import MAX_BLOB_BYTES
from agentworld_core.codec import DEFAULT_LIMIT
from agentworld_core.consensus import outlines
from agentworld_core.consensus.compact_proposals import MAX_OFFER_BYTES
from agentworld_core.ledger import dispute_notices
from agentworld_core.ledger.journal import SEGMENT_LIMIT
from agentworld_core.ledger.preview import PREVIEW_BYTES
from agentworld_core.ledger.snapshot import CHUNK_LIMIT, MANIFEST_LIMIT
from agentworld_core.ordering import origins
from agentworld_core.world.modules.state_records import MAX_RECEIPT_BYTES
from agentworld_core.world.tree import MAX_NODE_BYTES
from agentworld_node.api.action_socket import MAX_MESSAGE_BYTES
from agentworld_node.api.limits import MAX_BODY_BYTES
from agentworld_node.consensus import omissions, validator
from agentworld_node.gateway import gossip_admission
from agentworld_node.ledger.records import RECORD_LIMIT
from agentworld_node.membership import draft_exchange, service
from agentworld_node.membership.revocation_sync import CHECKPOINT_LIMIT
from agentworld_node.network.interface import Limits
from agentworld_node.sync import block_sync, evidence, peer_discovery

DHT, GOSSIP, HTTP = "Published for discovery", "gossip", "HTTP"
PUBLIC_GOSSIP = "gossip that other libp2p programs may use"
ROW, BLOB, ACTION = "Stored in SQLite", "Stored as a blob", "Sent inside an action"


@dataclasses.dataclass(frozen=True)
class Route:
    """One place where a message is sent or stored.

    ``channel`` is the kind of place, such as gossip or HTTP, and ``where`` names the topic, endpoint or table.
    ``limit`` is the maximum size in bytes, which the receiver checks before it decodes the message.
    """

    channel: str
    where: str
    limit: int = DEFAULT_LIMIT


ROUTES: dict[str, tuple[Route, ...]] = {
    "actions": (
        Route(PUBLIC_GOSSIP, "`aw.<world>.action`", gossip_admission.MESSAGE_LIMIT),
        Route(HTTP, "`POST /v1/actions`", MAX_BODY_BYTES),
    ),
    "action_origins": (Route(GOSSIP, "`aw.<world>.action.origins`", origins.MAX_MESSAGE_BYTES),),
    "action": (
        Route(HTTP, "`POST /v1/actions`", MAX_BODY_BYTES),
        Route(HTTP, "a message of `GET /v1/socket`", MAX_MESSAGE_BYTES),
    ),
    "proposal_body": (
        Route(GOSSIP, "`aw.<world>.consensus.proposal`", validator.PROPOSAL_LIMIT),
        Route(ROW, "table `signed` of `votes.sqlite`, before it is sent", RECORD_LIMIT),
    ),
    "block_preview": (Route(GOSSIP, "`aw.<world>.consensus.preview`", PREVIEW_BYTES),),
    "proposal_offer": (Route(GOSSIP, "`aw.<world>.consensus.offer`", MAX_OFFER_BYTES),),
    "batch_outline": (Route(GOSSIP, "`aw.<world>.consensus.outline`", outlines.MAX_GOSSIP_BYTES),),
    "omissions": (Route(GOSSIP, "`aw.<world>.consensus.omissions`", omissions.NOTICE_LIMIT),),
    "execution_report": (Route(GOSSIP, "`aw.<world>.consensus.disputes`", dispute_notices.MAX_MESSAGE_BYTES),),
    "dispute_notice": (Route(GOSSIP, "`aw.<world>.consensus.disputes`", dispute_notices.MAX_MESSAGE_BYTES),),
    "failure_notice": (Route(GOSSIP, "`aw.<world>.consensus.disputes`", dispute_notices.MAX_MESSAGE_BYTES),),
    "vote": (Route(GOSSIP, "`aw.<world>.consensus.vote`", validator.VOTE_LIMIT),),
    "head": (
        Route(PUBLIC_GOSSIP, "`aw.<world>.head`", block_sync.MAX_HEAD_BYTES),
        Route(HTTP, "`GET /v1/head`"),
    ),
    "directory": (
        Route(GOSSIP, "`aw.<world>.membership`", service.MESSAGE_LIMIT),
        Route(GOSSIP, "`aw.<world>.membership.draft`", draft_exchange.BYTES_PER_KEY),
        Route(HTTP, "`POST /v1/drafts`", draft_exchange.BYTES_PER_KEY),
        Route(HTTP, "`POST /control/v1/directories`", MAX_BODY_BYTES),
        Route(HTTP, "`GET /v1/directories/{epoch}`"),
        Route(BLOB, "with the block that carried it", RECORD_LIMIT),
    ),
    "revocation": (
        Route(GOSSIP, "`aw.<world>.membership.revoke`", service.MESSAGE_LIMIT),
        Route(GOSSIP, "`aw.<world>.membership.draft`", draft_exchange.BYTES_PER_KEY),
        Route(HTTP, "`POST /v1/drafts`", draft_exchange.BYTES_PER_KEY),
        Route(HTTP, "`POST /control/v1/revocations`", MAX_BODY_BYTES),
        Route(ROW, "table `statements` of `world.sqlite`", RECORD_LIMIT),
    ),
    "revocations": (Route(HTTP, "`GET /v1/revocations`"),),
    "revocation_checkpoint": (Route(GOSSIP, "`aw.<world>.membership.reconcile`", CHECKPOINT_LIMIT),),
    "alerts_command": (Route(HTTP, "`POST /control/v1/alerts`", MAX_BODY_BYTES),),
    "blocks": (Route(HTTP, "`GET /v1/blocks`", MAX_ANSWER_BYTES),),
    "block_bundle": (Route(HTTP, "`GET /v1/blocks/{block}`"),),
    "genesis": (Route(HTTP, "`GET /v1/genesis`"),),
    "state_proof": (Route(HTTP, "`GET /v1/state/{key}?proof=1`, in hexadecimal"),),
    "effect_receipt": (Route(ACTION, "`receipt` in the payload of `effect.settle`", MAX_RECEIPT_BYTES),),
    "batch": (Route(BLOB, "referenced by `action_root` of a block", MAX_BLOB_BYTES),),
    "events": (Route(BLOB, "referenced by `segments` of a block", SEGMENT_LIMIT),),
    "journal": (Route(BLOB, "referenced by `journal_ref` of a block", MAX_BLOB_BYTES),),
    "receipts": (Route(BLOB, "referenced by `receipts_root` of a block", MAX_BLOB_BYTES),),
    "snapshot_manifest": (Route(BLOB, "referenced by `snapshot_ref` of a block", MANIFEST_LIMIT),),
    "state_chunk": (Route(BLOB, "referenced by `chunks` of a snapshot_manifest", CHUNK_LIMIT),),
    "tree_leaf": (Route(BLOB, "referenced by `state_root` or a tree_inner, and sent in proofs", MAX_NODE_BYTES),),
    "tree_inner": (Route(BLOB, "referenced by `state_root` or a tree_inner, and sent in proofs", MAX_NODE_BYTES),),
    "equivocation": (
        Route(GOSSIP, "`aw.<world>.consensus.evidence`", evidence.MAX_PROOF_BYTES),
        Route(HTTP, "`GET /v1/evidence/{hash}`"),
        Route(ROW, "table `statements` of `world.sqlite`", RECORD_LIMIT),
    ),
    "evidence": (Route(HTTP, "`GET /v1/evidence`"),),
    "writer_transfer": (Route(HTTP, "`POST /control/v1/writer`", MAX_BODY_BYTES),),
    "log_start": (Route(DHT, "under the key `membership`", peer_discovery.MAX_MEMBERSHIP_RECORD_BYTES),),
    "stored_vote": (Route(ROW, "table `signed` of `votes.sqlite`, before the vote is sent", RECORD_LIMIT),),
}
"""The routes of each message by wire name. The request-response protocols between nodes are in ``REQUESTS``."""


# Descriptions of the request and response bodies that are not messages of the schema.
NOTHING, DRAFT, TIME = "Empty", "Draft of the genesis", "Current time"
GENESIS_HASH = "Genesis hash of the sender"
HEIGHT = "Height of a snapshot"
NONCE, SIGN_OF_LIFE = "Nonce of a claim", "[Sign of life](#instances)"
RAW_BODIES = (NOTHING, DRAFT, TIME, GENESIS_HASH, HEIGHT, NONCE, SIGN_OF_LIFE)

REQUESTS = {
    "get_blocks": ("get_blocks", "blocks"),
    "get_snapshot": ("get_blocks", "snapshot_offer"),
    "find_snapshot": ("get_blocks", HEIGHT),
    "get_content": ("get_contents", "contents"),
    "get_receipt": ("get_contents", "receipt"),
    "find_blocks": ("find_blocks", "found_blocks"),
    "get_activity": ("get_activity", "activity"),
    "get_batch": ("get_batch", "batch_outline"),
    "compare_revocations": ("compare_set", "set_difference"),
    "compare_evidence": ("compare_set", "set_difference"),
    "compare_checkpoints": ("compare_set", "set_difference"),
    "get_votes": ("get_votes", "vote_report"),
    "get_writer": (NOTHING, "writer"),
    "prepare_writer": ("writer_transfer", "readiness"),
    "take_writer": ("writer_transfer", "writer"),
    "transfer_writer": ("writer_transfer", "writer"),
    "get_time": (NOTHING, TIME),
    "lease_changed": (NOTHING, NOTHING),
    "founding": (NOTHING, DRAFT),
    "compare_genesis": (GENESIS_HASH, GENESIS_HASH),
    "prove_life": (NONCE, SIGN_OF_LIFE),
}
"""The request and response body of each protocol between nodes: a message name, or one of ``RAW_BODIES``."""

PUBLIC_REQUESTS = ("get_blocks", "get_content")
"""The requests that other libp2p programs may send."""

IN_FILES = ("archive", "evidence_file", "first_state")
"""The stored messages that have no route and are no field of another message."""

SIGNERS = {
    "action": "the actor, with `public_key`; the first `agent.register` binds this key to `actor_id`",
    "batch": "`proposer_id`",
    "block": "`proposer_id`",
    "proposal": "`proposer_id`",
    "vote": "`validator_id`",
    "effect_receipt": "`public_key`, which the capability or governance names",
    "head": "`announcer_id`; the certificate proves the head, so receivers need not check this signature",
    "directory": "governance, with the threshold of the previous epoch, and also its own if governance changes",
    "revocation": "governance, with the threshold of the newest epoch; each key signs at most once, in key ID order",
    "revocation_checkpoint": "`node_id`, with a key of the newest epoch",
    "alerts_command": "a key that the newest epoch lists for `node_id`",
    "genesis": "governance, with the threshold of the directory that it contains",
    "writer_transfer": "governance, with the threshold of the active directory",
}
"""The signer of each signed message.

If only a member is named, it signs with a key that the membership directory at that height lists for it.
"""

NETWORK_LIMITS = Limits()
