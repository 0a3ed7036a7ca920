"""Scenarios for swarm testing: each seed enables a random subset of the faults, with random weights.

With all faults enabled at once, the frequent ones would keep the others from having any effect.
"""

from __future__ import annotations

import dataclasses
import random
from dataclasses import dataclass, field

from agentworld_core.membership.directory import BYZANTINE, CRASH

FAULTS = {
    "split": "the network falls into two groups",
    "shatter": "the network falls into three or more groups",
    "isolate": "one node hears no other and is heard by none",
    "one-way": "some directions carry nothing, their opposites do",
    "bridge": "two groups that only one node can reach both of",
    "clog": "what is for one node is held up and then comes all at once",
    "crash": "some nodes, or all, lose their memory and what was not synced",
    "disaster": "the power goes everywhere at once, and the lease with it",
    "pause": "a node stops for up to three lease durations and goes on as if nothing had been",
    "clock-jump": "a node's clock leaps forward",
    "slow-disk": "a node's syncs take up to two seconds",
    "lease-away": "the lease service does not answer",
    "lease-lost": "the lease is deleted",
    "lease-split": "nodes see two leases that disagree",
    "lease-edit": "the lease is edited by hand: a lower or higher term, an unknown holder",
    "hand-over": "the holder makes another validator the writer",
    "revoke": "the key of a malicious validator is revoked",
    "membership": "validators are added, removed, given new weights, given new keys, one change at a time",
    "lost-disk": "a validator returns with its keys and an empty disk",
    "stale-disk": "a validator returns with an earlier copy of its disk",
    "veto": "some validators veto every block for a while",
    "late-verdict": "some validators postpone their verdicts, as for a block from the future",
    "no-verdict": "some validators end their validations without a verdict",
    "wrong-rejection": "some validators take valid blocks for invalid",
    "wrong-links": "some validators are told of arbitrary absences and round trips",
}
"""The faults that can be injected during the chaos phase, with their descriptions for ``--help``."""

DISK_LOSSES = ("lost-disk", "stale-disk")
"""A lost disk counts as a faulty validator, so only worlds without malicious validators draw these faults."""

MISJUDGEMENTS = ("veto", "late-verdict", "no-verdict", "wrong-rejection", "wrong-links")
"""The faults that make honest validators give up rounds that could have succeeded."""

LIES = {
    "double-votes": "votes for anything, differently to each, in this round and later ones",
    "flood": "votes twice in each of more and more rounds far ahead",
    "stale-votes": "repeats what it heard long ago",
    "forged-terms": "votes and proposes in terms that no lease ever had",
    "forged-names": "signs with its own key in the name of others, for other worlds and epochs",
    "conflicting-proposals": "proposes other blocks to other nodes in one round",
    "invalid-blocks": "proposes blocks with a wrong parent, root, term, directory or action",
    "false-certificates": "offers blocks with certificates that lack a vote, repeat one, or are of another block",
    "whispers": "votes in a term far away, and lets one validator alone hear it",
    "withheld-votes": "votes for no block",
    "keeps-the-lease": "never gives the lease up, and proposes nothing while it holds it",
}
"""The optional misbehavior of Byzantine validators. All of them also run as two nodes with one key."""


RECOVERY_MS = 60_000
"""After healing, all honest nodes must commit an action within this time."""
AMONG_LIARS_MS = 120_000
"""The recovery time while Byzantine validators keep lying. Each attempt they spoil costs up to ten seconds."""


@dataclass(frozen=True)
class NetworkConditions:
    """The behavior of working links. Floats are probabilities, and integers are milliseconds."""

    loss: float = 0.0
    repeat: float = 0.0
    garble: float = 0.0
    slow: float = 0.0
    latency: tuple[int, int] = (1, 30)
    slowest: int = 3000
    uneven: bool = False


CALM = NetworkConditions()


@dataclass(frozen=True)
class Scenario:
    """The members and faults of one run. The values of ``members``, ``faults`` and ``lies`` are weights."""

    members: dict[str, int]
    fault_model: str = BYZANTINE
    faulty: tuple[str, ...] = ()
    lies: dict[str, float] = field(default_factory=dict)
    lies_every_ms: tuple[int, int] = (100, 1000)
    faults: dict[str, float] = field(default_factory=dict)
    conditions: NetworkConditions = CALM
    drift: float = 0.02
    every_ms: tuple[int, int] = (100, 2500)
    chaos_ms: int = 12_000
    recovery_ms: int = RECOVERY_MS
    leaseless: bool = False
    block_interval_ms: int = 0
    beat_ms: int = 0
    pauses_between_actions: tuple[int, ...] = (50, 400, 3000)
    most_actions: int | None = None
    skip: frozenset[int] = frozenset()

    @property
    def spare(self) -> int:
        """The Byzantine weight that the fault model tolerates."""
        total = sum(self.members.values())
        return 0 if self.fault_model == CRASH else (total - 1) // 3

    @property
    def loses_disks(self) -> bool:
        """Whether disks may be lost.

        Only then do validators run vote recovery. In other scenarios, it would hide a validator that forgets its votes
        in an ordinary crash.
        """
        return any(kind in self.faults for kind in DISK_LOSSES)

    def with_(self, **changes: object) -> Scenario:
        """Return a copy with these fields changed."""
        return dataclasses.replace(self, **changes)  # type: ignore[arg-type]

    def describe(self) -> list[str]:
        """Return lines that describe the members and the settings that differ from the defaults."""
        lines = [f"members {' '.join(f'{n}x{w}' for n, w in self.members.items())}, fault model {self.fault_model}"]
        if self.faulty:
            lies = ", ".join(f"{kind} {share:g}" for kind, share in self.lies.items())
            lines.append(f"malicious {' '.join(self.faulty)}: runs twice{f', {lies}' if lies else ''}")
        if self.faults:
            low, high = self.every_ms
            faults = ", ".join(f"{kind} {share:g}" for kind, share in self.faults.items())
            lines.append(f"faults every {low} to {high} ms for {self.chaos_ms} ms: {faults}")
        if self.conditions != CALM:
            changed = [f"{f.name} {getattr(self.conditions, f.name)}" for f in dataclasses.fields(NetworkConditions)]
            lines.append(f"network: {', '.join(changed)}")
        defaults = Scenario({})
        names = ("drift", "leaseless", "block_interval_ms", "beat_ms", "pauses_between_actions")
        lines += [f"{name} {getattr(self, name)}" for name in names if getattr(self, name) != getattr(defaults, name)]
        if self.most_actions is not None:
            lines.append(f"at most {self.most_actions} actions")
        if self.skip:
            lines.append(f"without the chaos steps {sorted(self.skip)}")
        return lines


def draw(rng: random.Random) -> Scenario:
    """Draw a random scenario."""
    crash_model = rng.random() < 0.15
    count = rng.choice((1, 3, 5)) if crash_model else rng.choice((1, 4, 4, 4, 5, 7))
    heavy = rng.random() < 0.3
    members = {f"v{number}": rng.choice((1, 1, 1, 2, 3)) if heavy else 1 for number in range(count)}
    plain = Scenario(members, CRASH if crash_model else BYZANTINE)
    faulty: tuple[str, ...] = ()
    if rng.random() < 0.6:
        for name in reversed(members):
            if sum(members[other] for other in (*faulty, name)) <= plain.spare and rng.random() < 0.8:
                faulty = (*faulty, name)
    possible = [kind for kind in FAULTS if kind not in DISK_LOSSES + MISJUDGEMENTS and (kind != "revoke" or faulty)]
    enabled = rng.random()
    faults = _subset(rng, possible, enabled)
    lies = _subset(rng, list(LIES), 0.5) if faulty and rng.random() < 0.6 else {}
    drawn = plain.with_(
        faulty=faulty,
        lies=lies,
        recovery_ms=AMONG_LIARS_MS if lies else RECOVERY_MS,
        faults=faults,
        conditions=_draw_conditions(rng) if rng.random() < 0.8 else CALM,
        drift=rng.choice((0.0, 0.02, 0.02, 0.1)),
        every_ms=rng.choice(((100, 2500), (100, 2500), (20, 500), (1000, 5000))),
        leaseless=rng.random() < 0.15,
        block_interval_ms=rng.choice((0, 0, 200)),
        pauses_between_actions=rng.choice(((50, 400, 3000), (50, 400, 3000), (10, 30), (2000,))),
        beat_ms=rng.choice((0, 0, 500)),
    )
    disk_losses = {} if faulty else _subset(rng, list(DISK_LOSSES), 0.4)
    # A wrong rejection is healed by a restart, which could erase the only copy of a lost vote.
    misjudgements = [kind for kind in MISJUDGEMENTS if kind != "wrong-rejection" or not disk_losses]
    return drawn.with_(faults=faults | disk_losses | _subset(rng, misjudgements, enabled / 2))


def _subset(rng: random.Random, kinds: list[str], chance: float) -> dict[str, float]:
    """Include each kind with probability ``chance``, and give it a random weight."""
    return {kind: rng.choice((0.3, 1.0, 1.0, 3.0)) for kind in kinds if rng.random() < chance}


def _draw_conditions(rng: random.Random) -> NetworkConditions:
    return NetworkConditions(
        loss=rng.choice((0, 0.05, 0.2, 0.4)),
        repeat=rng.choice((0, 0.2)),
        garble=rng.choice((0, 0, 0.02)),
        slow=rng.choice((0, 0.05, 0.3)),
        latency=rng.choice(((1, 30), (1, 30), (0, 2), (40, 120))),
        uneven=rng.random() < 0.2,
    )
