"""The founding parties of a shared world, with their keys, their cards and an unsigned genesis."""

from __future__ import annotations

import functools
from pathlib import Path

from agentworld_core.membership.drafts import Draft
from agentworld_core.planning.genesis import build_shared_genesis
from tests.unit.control.parties import FOUR, Party, SharedChain, party


class Founders:
    """Four parties with a threshold of three. Each has the data directory ``<base>/<name>/agentworld/<name>``."""

    def __init__(self, base: Path):
        self.parties = {name: Party(base / name / "agentworld" / name, SharedChain(), party(name)) for name in FOUR}
        for name, founder in self.parties.items():
            founder.home.save_manifests([party(name)])
        cards = [founder.card() for founder in self.parties.values()]
        world = self.parties["ada"].declared.world
        self.draft = Draft(document=build_shared_genesis(world, cards, threshold=None, created_at_ms=1, modules=()))

    def __getitem__(self, name: str) -> Party:
        return self.parties[name]

    def signed(self, *names: str, draft: Draft | None = None) -> Draft:
        """Return the draft (by default the unsigned genesis) after the named parties have signed it in turn."""
        return functools.reduce(Draft.signed, (self[name].signer for name in names), draft or self.draft)

    def complete(self, first: str, second: str, third: str) -> Draft:
        """Return the genesis after both rounds of signatures by three parties."""
        return self.signed(first, second, third, first, second)
