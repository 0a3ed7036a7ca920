"""Build the blocks of a single-validator world in one call."""

from __future__ import annotations

from collections.abc import Sequence

from agentworld_core.ledger.block import Execution, make_block
from agentworld_core.ledger.chain import ChainState
from agentworld_core.ledger.solo import certify_solo, solo_header
from agentworld_core.messages import ActionEnvelope, BlockBundle
from agentworld_core.signing import Signer


def solo_block(
    chain: ChainState, actions: Sequence[ActionEnvelope], signer: Signer, *, time_ms: int
) -> tuple[BlockBundle, Execution]:
    """Execute the actions as the next block of a single-validator chain. Return the certified block and its execution.

    The actions must have passed ``check_envelope``, as for ``execute``.
    """
    block, batch, execution = make_block(chain, actions, solo_header(chain, signer, time_ms=time_ms), signer)
    return certify_solo(chain, block, batch, signer), execution
