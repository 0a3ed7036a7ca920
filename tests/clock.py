"""The example module ``clock``, which counts beats."""

from __future__ import annotations

import json
from pathlib import Path

from agentworld_core.messages import GenesisModule, genesis_module

EXAMPLE = Path(__file__).parents[1] / "examples" / "modules" / "clock"
CODE = (EXAMPLE / "clock.wasm").read_bytes()


def clock() -> GenesisModule:
    """Return the module as an entry for a genesis."""
    return genesis_module(json.loads((EXAMPLE / "manifest.json").read_text()), CODE)
