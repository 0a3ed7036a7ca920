"""Build the rows in which the statuses of Worlds and Validators list the proofs of equivocation."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from agentworld_core.codec import encode
from agentworld_core.consensus.equivocation import offender_of, phase_name
from agentworld_core.messages import Equivocation
from agentworld_operator.resources.objects import to_base64
from agentworld_operator.resources.status import (
    without_empty,
)
from agentworld_operator.status.facts import WorldFacts
from agentworld_util.clock import timestamp


def evidence_rows(
    facts: WorldFacts, before: Sequence[Mapping[str, Any]], *, validator_id: str | None = None
) -> list[dict[str, Any]]:
    """Return a row for each proof that a validator has voted twice, in the order in which the proofs were found.

    With ``validator_id``, only the proofs against that validator are added. Otherwise each row names its validator.
    Stored rows are kept, so that a proof outlives the node that reported it. A row from an older operator, which stored
    no proofs, gets its proof added.
    """
    rows = {str(row.get("hash")): dict(row) for row in before}
    for content_hash, proof in sorted(facts.evidence.items()):
        if content_hash in rows:
            rows[content_hash].setdefault("proof", _encode_proof(proof))
            continue
        if validator_id not in (None, offender_of(proof)):
            continue
        row = _evidence_row(content_hash, proof, now_ms=facts.now_ms)
        rows[content_hash] = row if validator_id is not None else {"validator": offender_of(proof), **row}
    return list(rows.values())


def _evidence_row(content_hash: str, proof: Equivocation, *, now_ms: int) -> dict[str, Any]:
    vote = proof.first
    return without_empty(
        {
            "hash": content_hash,
            "height": vote.height,
            "term": vote.term,
            "attempt": vote.attempt,
            "phase": phase_name(proof),
            "firstBlockHash": vote.block_hash,
            "secondBlockHash": proof.second.block_hash,
            "observedTime": timestamp(now_ms),
            "proof": _encode_proof(proof),
        }
    )


def _encode_proof(proof: Equivocation) -> str:
    # A proof has at most 707 bytes, because votes and proposals contain no lists or unbounded strings.
    return to_base64(encode(proof))
