"""What was seen of a world from outside: actions acknowledged, heads read, faults; times in seconds."""

from __future__ import annotations

import dataclasses
import json
from dataclasses import dataclass, field
from pathlib import Path


@dataclass(frozen=True, kw_only=True)
class Acknowledged:
    """A gateway said that an action is committed, in an answer to a request of ``began`` that came at ``ended``.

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
    """A node showed this block as its head, or handed it to a follower, somewhen between ``began`` and ``ended``."""

    node: str
    height: int
    block_hash: str
    state_root: str
    term: int
    began: float
    ended: float


@dataclass(frozen=True, kw_only=True)
class Block:
    """A block as a node's ledger has it in the end."""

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
    """A fault, from when it was brought about to when all of it was healed."""

    kind: str
    nodes: tuple[str, ...]
    began: float
    healed: float


@dataclass(frozen=True, kw_only=True)
class Usage:
    """What a node took at a time: MiB of memory and of disk, and open descriptors."""

    node: str
    at: float
    memory: float
    disk: float
    descriptors: float


@dataclass
class History:
    """All of a run.

    ``signed`` has the actions of agents that wait for no answer, in the order in which they signed them.
    ``expensive`` has the actions of the fault "expensive", and ``set_aside`` the light actions that a node set aside.
    ``replayed`` is height and state root as ``agentworld verify --replay`` says them; ``noted`` is what the runner saw
    itself and that must not be: a check's name, and what there was.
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
        """Writes all of it as JSON, for whoever looks into a violation."""
        path.write_text(json.dumps(dataclasses.asdict(self)))
