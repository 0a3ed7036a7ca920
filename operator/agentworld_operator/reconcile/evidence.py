"""Fetch and verify the evidence of equivocation (a validator signed two conflicting votes) that nodes report."""

from __future__ import annotations

import logging

from agentworld_control.membership import follow_directories
from agentworld_core.consensus.equivocation import check_equivocation, evidence_id
from agentworld_core.errors import AgentWorldError
from agentworld_core.messages import Directory, Equivocation
from agentworld_operator.plan.observation import NodeObservation
from agentworld_operator.reconcile.scope import WorldScope

log = logging.getLogger(__name__)

MAX_CACHED_EVIDENCE = 4096
"""The number of proofs that are verified and cached for one World. Further proofs are ignored."""


async def collect_evidence(scope: WorldScope, nodes: NodeObservation) -> dict[str, Equivocation] | None:
    """Return the valid proofs of equivocation that the nodes report, by content id, or None without a genesis.

    A faulty node could accuse an honest one, so each proof is verified against the membership directory of its epoch.
    """
    genesis, cache = nodes.genesis, scope.context.evidence
    if genesis is None:
        return None
    for name, status in sorted(nodes.statuses.items()):
        if all(proof_id in cache for proof_id in status.proofs):
            continue
        client = scope.backend.client(name)
        try:
            for proof in (await client.evidence()).items:
                proof_id = evidence_id(proof)
                if proof_id in cache or proof_id not in status.proofs or len(cache) >= MAX_CACHED_EVIDENCE:
                    continue
                directory = await follow_directories(client, genesis.directory, proof.first.directory_epoch)
                cache[proof_id] = _verify(proof, directory, name)
        except AgentWorldError as error:
            log.warning("failed to fetch equivocation evidence from node %s: %s", name, error)
    reported_ids = {proof_id for status in nodes.statuses.values() for proof_id in status.proofs}
    reported = {proof_id: cache.get(proof_id) for proof_id in sorted(reported_ids)}
    return {
        proof_id: proof
        for proof_id, proof in reported.items()
        if proof is not None and proof.first.world_id == genesis.world_id
    }


def _verify(proof: Equivocation, directory: Directory, reporter: str) -> Equivocation | None:
    """Return the proof if it is valid. Otherwise log a warning and return None."""
    try:
        check_equivocation(proof, directory)
    except AgentWorldError as error:
        log.warning("node %s reported invalid equivocation evidence: %s", reporter, error)
        return None
    return proof
