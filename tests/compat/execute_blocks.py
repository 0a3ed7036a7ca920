"""Execute the blocks of a world, and describe all results. This runs with the current code and with that of a release.

As a program, it reads lines with the hexadecimal genesis and blocks of one world, and answers each with a line of JSON.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Sequence
from typing import Any

from agentworld.modules import engine
from agentworld_core.codec import decode, encode
from agentworld_core.ledger.block import HeaderInput, execute
from agentworld_core.ledger.genesis import chain_from_genesis
from agentworld_core.messages import BlockBundle, Genesis


def execute_blocks(encodings: Sequence[bytes]) -> list[dict[str, Any]]:
    """Return the results of each block. They end at the first one whose state differs from the one that it claims."""
    chain, results = chain_from_genesis(decode(Genesis, encodings[0], limit=2**26), sandbox=engine()), []
    for bundle in (decode(BlockBundle, data, limit=2**26) for data in encodings[1:]):
        execution = execute(chain, bundle.batch, HeaderInput.of(bundle.block))
        results.append(
            {
                "block": encode(execution.block).hex(),  # it has the hashes of the state, the events and the receipts
                "receipts": [repr(receipt) for receipt in execution.receipts],
                "fuel": list(execution.action_fuel),
                "capacity": execution.action_capacity,
            }
        )
        if execution.block.state_root != bundle.block.state_root:
            break
        chain = execution.chain_after(bundle.block)
    return results


if __name__ == "__main__":
    for line in sys.stdin:
        print(json.dumps(execute_blocks([bytes.fromhex(word) for word in line.split()])), flush=True)
