"""Count the tokens, the cost and the failed turns of language models from their transcripts.

A turn ends with a note, which the program adds with ``WorldServer.note``. It includes the agent's tool calls since the
previous note.
"""

from __future__ import annotations

import math
import numbers
from collections.abc import Mapping, Sequence
from itertools import islice
from pathlib import Path
from typing import Any

from agentworld_client.mcp.notes import FAILURES, count_tokens
from agentworld_client.mcp.transcript import PAUSED, find_transcripts, read_entries
from agentworld_core.errors import InvalidField
from agentworld_util.os_errors import reason_of

__all__ = ["usage_table"]

_OUTCOMES = ("acted", "abstained", *FAILURES)
_COUNTS = ("turns", *_OUTCOMES, "input_tokens", "output_tokens", "turns_without_usage", "calls_without_note")


class RecordedTurn:
    """The lines and the outcomes of the tool calls of one turn, and its note."""

    def __init__(self, model: str):
        self.model = model
        self.calls: list[str | None] = []
        self.entries: list[dict[str, Any]] = []
        self.has_note = False
        self.note: Mapping[str, Any] = {}

    def end(self, note: Mapping[str, Any]) -> None:
        """End the turn with its note, which may name another model."""
        self.has_note, self.note, self.model = True, note, note.get("model", self.model)

    @property
    def outcome(self) -> str:
        """The failure in the note, or else ``acted``, or else the failure of the last failed call, or ``abstained``."""
        return find_outcome(self.calls, self.note.get("failure"))


def find_outcome(calls: Sequence[str | None], failure: str | None) -> str:
    """Return the outcome of a turn from those of its calls, unless the turn itself has a failure."""
    if failure is not None:
        return failure
    if "acted" in calls:
        return "acted"
    return next(filter(None, reversed(calls)), "abstained")


def usage_table(
    transcripts: Path | str, *, prices: Mapping[str, tuple[float, float]] | None = None
) -> list[dict[str, Any]]:
    """Return one dict for each agent and model in a transcript or a directory of them, ready for ``pandas.DataFrame``.

    The columns are ``agent``, ``model``, ``turns``, the number of turns with each outcome, ``input_tokens``,
    ``output_tokens``, ``turns_without_usage`` and ``calls_without_note``. A turn consists of a note and the agent's
    tool calls since the previous note. Its outcome is one of these:

    - ``acted``: an action was committed, even if other calls failed.
    - ``abstained``: the model made no call, or only read the world.
    - ``invalid``: the tool does not exist, or the arguments do not fit its schema.
    - ``refused``: the world refused a valid call, or the model refused to answer.
    - ``timeout``: the note's ``error`` is a timeout, or a tool call timed out or was canceled.
    - ``error``: the note has another ``error``, a rule failed, or the world was unavailable.
    - ``truncated``: the answer reached the limit of tokens.
    - ``filtered``: the provider's content filter blocked the prompt or the answer.

    If several calls fail, the last one counts. A note's ``failure`` or ``error`` takes precedence over the calls.

    ``prices`` adds ``cost``. It has each model's prices for a million input tokens and a million output tokens, as in
    ``{"small": (0.15, 0.60)}``. The cost ignores discounts for cached input. It also omits the turns without usage,
    although a provider may bill a request that has timed out.

    This function does not verify the files; ``agentworld transcripts`` does. Raises InvalidField if a file cannot be
    read or a price is missing, and HashMismatch if a file is not a transcript.
    """
    try:
        rows = [row for path in find_transcripts(Path(transcripts)) for row in _count_transcript(path)]
    except OSError as error:
        remedy = "pass an AGENT.jsonl file, or the directory that `record` names"
        raise InvalidField(f"cannot be read: {reason_of(error)}", field=error.filename, remedy=remedy) from None
    return rows if prices is None else [row | {"cost": _cost_of(row, prices)} for row in rows]


def count_outcomes(path: Path, lines: int) -> dict[str, int]:
    """Return the number of turns with each outcome in the first lines of a transcript."""
    outcomes = [turn.outcome for turn in split_turns(path, lines)[1] if turn.has_note]
    return {name: outcomes.count(name) for name in _OUTCOMES}


def _count_transcript(path: Path) -> list[dict[str, Any]]:
    """Return a row for each model in a transcript."""
    agent, turns = split_turns(path)
    rows: dict[str, dict[str, Any]] = {}
    for turn in [turn for turn in turns if turn.has_note or turn.calls] or turns[-1:]:
        row = rows.setdefault(turn.model, {"agent": agent, "model": turn.model, **dict.fromkeys(_COUNTS, 0)})
        if not turn.has_note:
            row["calls_without_note"] += len(turn.calls)
            continue
        row["turns"] += 1
        row[turn.outcome] += 1
        if turn.note.get("usage") is None:
            row["turns_without_usage"] += 1
        else:
            read, written = count_tokens(turn.note["usage"])
            row["input_tokens"] += read
            row["output_tokens"] += written
    return [*rows.values()]


def split_turns(path: Path, lines: int | None = None) -> tuple[str, list[RecordedTurn]]:
    """Return the agent and the turns of a transcript. Each run of a server ends with a turn that has no note."""
    agent = model = ""
    turns: list[RecordedTurn] = []
    queued: tuple[RecordedTurn, int] | None = None
    for entry in islice(read_entries(path), lines):
        if "object" in entry:  # a server has started
            agent, model, queued = entry.get("agent", agent), entry.get("model", ""), None
            turns.append(RecordedTurn(model))
        elif isinstance(entry.get("note"), dict):
            turns[-1].end(entry["note"])
            turns.append(RecordedTurn(model))
        elif "tool" in entry:
            if queued is None and entry.get("failure") == PAUSED:
                queued = turns[-1], len(turns[-1].calls)
            turns[-1].calls.append(_outcome_of_call(entry))
            turns[-1].entries.append(entry)
        elif "queued" in entry and queued is not None:  # the outcome belongs to the turn that made the call
            turn, index = queued
            turn.calls[index], queued = _outcome_of_call(entry), None
            turn.entries[index]["answer"] = entry.get("answer")
    return agent, turns


def _outcome_of_call(entry: Mapping[str, Any]) -> str | None:
    """Return ``acted`` or the failure of a tool call, or None if it has only read the world."""
    if "action" in entry:
        return "acted"
    return "error" if entry.get("failure") == PAUSED else entry.get("failure")


def is_amount(value: object) -> bool:
    """Return whether a price or a budget is a finite number of at least 0."""
    return isinstance(value, numbers.Real) and 0 <= float(value) < math.inf


def find_prices(prices: object, model: str) -> tuple[float, float] | None:
    """Return a model's prices for a million input and output tokens, or None if they are missing or invalid."""
    match prices.get(model) if isinstance(prices, Mapping) else None:
        case (read, written) if is_amount(read) and is_amount(written):
            return float(read), float(written)
    return None


def cost_in_millionths(usage: Mapping[str, int], prices: tuple[float, float]) -> float:
    """Return the cost of the tokens in ``usage``. In this unit, costs add up exactly if the prices are whole."""
    return usage["input_tokens"] * prices[0] + usage["output_tokens"] * prices[1]


def _cost_of(row: Mapping[str, Any], prices: object) -> float:
    if not row["input_tokens"] and not row["output_tokens"]:
        return 0.0
    pair = find_prices(prices, row["model"])
    if pair is None:
        remedy = f"pass the prices of a million input and output tokens, as in {{{row['model']!r}: (0.15, 0.60)}}"
        raise InvalidField(f"has no pair of prices for the model {row['model']!r}", field="prices", remedy=remedy)
    return cost_in_millionths(row, pair) / 1_000_000
