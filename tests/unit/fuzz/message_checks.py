"""The checks that a node runs on a decoded message. Like the decoders, they must raise only typed errors."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from agentworld_client.formats.json_format import document
from agentworld_core.consensus.certificates import check_certificate, verify_proposal, verify_vote
from agentworld_core.consensus.equivocation import check_equivocation
from agentworld_core.ledger.fork_state import FirstState, import_fork_state
from agentworld_core.ledger.genesis import chain_from_genesis, check_head
from agentworld_core.ledger.validate import check_block
from agentworld_core.membership.directory import check_first_directory, check_next_directory
from agentworld_core.membership.revocation import check_revocation
from agentworld_core.messages import (
    ActionBatch,
    ActionEnvelope,
    BlockBundle,
    CommitCertificate,
    Directory,
    Equivocation,
    Genesis,
    ProposalBody,
    Revocation,
    Vote,
    WorldEvent,
    WorldHeadAnnounce,
)
from agentworld_core.world.kernel import replay_events
from tests.unit.core.ledger.chains import check_bundle
from tests.unit.core.world.agents import check_admission
from wirespec.samples import WORLD, SmallWorld


def message_checks(world: SmallWorld) -> dict[type[Any], Callable[[Any], object]]:
    """Return the check for each message class, in the context of the sample world's first block."""
    directory, chain, tree = world.genesis.directory, world.chain, world.execution.tree

    def judge_directory(proposed: Directory) -> object:
        return (check_next_directory if proposed.epoch > 1 else _check_first)(directory, proposed)

    return {
        ActionEnvelope: lambda action: check_admission(tree, action, world_id=WORLD, now_ms=10**13),
        ActionBatch: lambda batch: check_block(chain, world.bundle.block, batch),
        BlockBundle: lambda bundle: (check_bundle(chain, bundle), document(bundle)),
        CommitCertificate: lambda certificate: check_certificate(certificate, directory),
        Directory: judge_directory,
        Equivocation: lambda evidence: check_equivocation(evidence, directory),
        FirstState: import_fork_state,
        Genesis: chain_from_genesis,
        ProposalBody: lambda body: verify_proposal(directory, body),
        Revocation: lambda statement: check_revocation(statement, directory),
        Vote: lambda vote: verify_vote(directory, vote),
        WorldEvent: lambda event: replay_events(chain.tree, [event]),
        WorldHeadAnnounce: lambda head: check_head(head, directory),
    }


def _check_first(_current: Directory, proposed: Directory) -> None:
    check_first_directory(proposed)
