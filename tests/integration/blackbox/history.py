"""The history of a run as observed from outside: acknowledgments, reads and faults. Times are in seconds."""

from __future__ import annotations

import dataclasses
import json
from dataclasses import dataclass, field
from pathlib import Path


@dataclass(frozen=True, kw_only=True)
class Acknowledged:
    """A gateway's response that an action is committed. The request was sent at ``began`` and answered at ``ended``.

    ``refusal`` is the code and message of the receipt if the world refused the action.
    """

    action_id: str
    height: int
    node: str
    began: float
    ended: float
    refusal: str = ""


@dataclass(frozen=True, kw_only=True)
class Read:
    """A block that a node reported as its head, or streamed to a follower, between ``began`` and ``ended``."""

    node: str
    height: int
    block_hash: str
    state_root: str
    term: int
    began: float
    ended: float


@dataclass(frozen=True, kw_only=True)
class Block:
    """A block in a node's ledger at the end of the run."""

    height: int
    block_hash: str
    parent_hash: str
    state_root: str
    term: int
    attempt: int
    proposer: str
    actions: tuple[str, ...]


@dataclass(frozen=True, kw_only=True)
class Trouble:
    """A fault, from its injection until it was completely healed."""

    kind: str
    nodes: tuple[str, ...]
    began: float
    healed: float


@dataclass(frozen=True, kw_only=True)
class Usage:
    """A node's resource usage at one time: memory and disk in MiB, and open file descriptors."""

    node: str
    at: float
    memory: float
    disk: float
    descriptors: float


@dataclass
class History:
    """Everything that was recorded during a run.

    - ``sent``: the time at which each action was first sent.
    - ``signed``: the actions of each fire-and-forget agent, in signing order.
    - ``expensive``: the actions of the fault "expensive".
    - ``set_aside``: the light actions that a node set aside.
    - ``replayed``: the height and state root that ``agentworld verify --replay`` reported.
    - ``noted``: violations that the runner detected itself, as pairs of a check's name and details.
    """

    sent: dict[str, float] = field(default_factory=dict)
    signed: dict[str, list[str]] = field(default_factory=dict)
    expensive: list[str] = field(default_factory=list)
    set_aside: list[str] = field(default_factory=list)
    acknowledged: list[Acknowledged] = field(default_factory=list)
    reads: list[Read] = field(default_factory=list)
    follows: dict[str, list[Read]] = field(default_factory=dict)
    usage: list[Usage] = field(default_factory=list)
    troubles: list[Trouble] = field(default_factory=list)
    ledgers: dict[str, list[Block]] = field(default_factory=dict)
    replayed: tuple[int, str] | None = None
    noted: list[tuple[str, str]] = field(default_factory=list)

    def save(self, path: Path) -> None:
        """Write the history as JSON, so that a violation can be investigated."""
        path.write_text(json.dumps(dataclasses.asdict(self)))
