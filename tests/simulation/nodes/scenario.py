"""Scenarios of the whole-node simulator: each seed draws faults, network conditions and governance requests."""

from __future__ import annotations

import dataclasses
import random
from dataclasses import dataclass, field

from tests.simulation.nodes.faults import FAULTS
from tests.simulation.nodes.network import CALM, NetworkConditions
from tests.unit.node.material import PARAMETERS

WISHES = ("transfer", "weight", "member", "rotate", "revoke", "fork")
"""The requests that governance may make during the chaos phase."""


@dataclass(frozen=True)
class Scenario:
    """The settings of one run. The values of ``faults`` and ``wishes`` are relative weights for the random choice."""

    faults: dict[str, float] = field(default_factory=dict)
    wishes: dict[str, float] = field(default_factory=dict)
    conditions: NetworkConditions = CALM
    liars: int = 0
    false_sets: bool = False
    rubbish: bool = False
    drift: float = 0.0
    offers: bool = False
    leaseless: bool = False
    block_interval_ms: int = 0
    clients: int = 3
    trusting_clients: int = 0
    pipelines: int = 0
    """How many clients send requests for several agents without awaiting them. Not for a world with ``modules``."""
    players: int = 0
    """How many players act like those clients. Ignored without ``pipelines``."""
    pauses: tuple[float, float] = (0.05, 1.0)
    every_seconds: tuple[float, float] = (0.2, 3.0)
    chaos_seconds: float = 20.0
    modules: bool = False
    agent_keys: bool = False
    """An agent's key keeps changing. Ignored with ``modules``, whose proposals would make these stale."""
    window: bool = False
    busy: bool = False
    """Followers defer gossip and proposers send previews, as they otherwise do only for large blocks."""
    shares: tuple[int, ...] = ()
    """How many validators each party of a shared world runs; the last party is not among the founders."""
    protocol_version: int = PARAMETERS.rules
    dispute: str = ""
    """The name of a disagreement among the validators (see ``disputes``), which replaces the chaos phase."""
    load: str = ""
    """The name of a load on slow links (see ``slow_links``), which replaces the chaos phase."""


def draw(rng: random.Random) -> Scenario:
    """Draw a random scenario."""
    conditions = NetworkConditions(
        loss=rng.choice((0.0, 0.02, 0.1, 0.2)),
        late=rng.choice((0.0, 0.02, 0.1)),
        latency=rng.choice(((0.0005, 0.005), (0.0005, 0.005), (0.02, 0.08))),
    )
    scenario = Scenario(
        faults=draw_weights(rng, tuple(FAULTS), rng.uniform(0.2, 0.9)),
        wishes=draw_weights(rng, WISHES, rng.choice((0.0, 0.4, 0.8))),
        conditions=conditions if rng.random() < 0.8 else CALM,
        liars=int(rng.random() < 0.3),
        rubbish=rng.random() < 0.6,
        drift=rng.choice((0.0, 0.02, 0.05)),
        offers=rng.random() < 0.4,
        leaseless=rng.random() < 0.15,
        block_interval_ms=rng.choice((0, 0, 200)),
        clients=rng.choice((1, 3, 5)),
        trusting_clients=rng.choice((0, 1, 2)),
        pauses=rng.choice(((0.05, 1.0), (0.0, 0.1), (0.5, 3.0))),
        every_seconds=rng.choice(((0.2, 3.0), (0.1, 1.0), (1.0, 5.0))),
        modules=rng.random() < 0.3,
        window=rng.random() < 0.5,
        busy=rng.random() < 0.6,
        agent_keys=rng.random() < 0.5,
    )
    rate = rng.choice((0, 0, 0, 0, 32_000, 125_000))
    return dataclasses.replace(scenario, conditions=dataclasses.replace(scenario.conditions, bytes_per_second=rate))


def shared(drawn: Scenario) -> Scenario:
    """Adapt a scenario to a world shared by five parties, which has no lease and no single administrator."""
    faults = {kind: weight for kind, weight in drawn.faults.items() if not kind.startswith("lease")}
    shares = (2, 1, 1, 1, 1) if drawn.window else (1, 1, 1, 1, 1)
    return dataclasses.replace(
        drawn,
        shares=shares,
        faults=faults,
        wishes={},
        leaseless=True,
        liars=0,
        modules=False,
        agent_keys=False,
        clients=1,
        pauses=(0.5, 3),
    )


def draw_weights(rng: random.Random, kinds: tuple[str, ...], chance: float) -> dict[str, float]:
    """Choose each kind with this chance, and give it a random weight."""
    return {kind: rng.choice((0.3, 1.0, 1.0, 3.0)) for kind in kinds if rng.random() < chance}
