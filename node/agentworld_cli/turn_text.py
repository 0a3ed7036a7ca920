"""Select the turns of language models, and print them for reading."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any

from rich.text import Text

from agentworld.studies.answer_text import list_thoughts
from agentworld.studies.turns import split_messages
from agentworld_cli.output import console
from agentworld_core.errors import InvalidField
from agentworld_core.terminal import printable

Row = Mapping[str, Any]
_INDENT = 13


def select_turns(rows: Sequence[Row], *, agent: str | None, number: int | None) -> Sequence[Row]:
    """Return the turns of an agent, of a round or of both. Raises InvalidField with the known ones if there is none."""
    if agent is not None:
        agents = sorted({row["agent"] for row in rows})
        if agent not in agents:
            remedy = f"choose one of {', '.join(agents)}" if agents else "no turn is recorded yet"
            raise InvalidField("has no turn", field="--agent", value=agent, remedy=remedy)
        rows = [row for row in rows if row["agent"] == agent]
    if number is not None:
        rounds = {row["round"] for row in rows} - {None}
        if number not in rounds:
            remedy = f"choose one of {_format_ranges(rounds)}" if rounds else "no turn names its round, so use --agent"
            message = "has no turn" if agent is None else f"has no turn of {agent}"
            raise InvalidField(message, field="--round", value=number, remedy=remedy)
        rows = [row for row in rows if row["round"] == number]
    return rows


def _format_ranges(numbers: Iterable[int]) -> str:
    ranges: list[list[int]] = []
    for number in sorted(numbers):
        if ranges and ranges[-1][1] == number - 1:
            ranges[-1][1] = number
        else:
            ranges.append([number, number])
    return ", ".join(str(first) if first == last else f"{first}-{last}" for first, last in ranges)


def print_turns(rows: Sequence[Row]) -> None:
    """Print each turn under a heading. The system message is printed only when it changes."""
    last_system = ""
    for index, row in enumerate(rows):
        system, history, _ = split_messages(row["messages"])
        calls = [row["call"]] if isinstance(row["call"], dict) else row["call"] or []
        parts = {
            "System": system if system != last_system else None,
            "History": history and f"{history} earlier messages",
            "Prompt": row["prompt"],
            "Reasoning": row["reasoning"],
            "Answer": _shorten_answer(row),
            "Call": "\n".join(f"{call['tool']} {json.dumps(call['arguments'], ensure_ascii=False)}" for call in calls),
            "Result": row["result"],
            "Error": row["error"],
        }
        last_system = system
        if index:
            console.print()
        console.print(Text(printable(_format_heading(row)), "bold"))
        for label, text in parts.items():
            if text:
                _print_part(label, text)


def _format_heading(row: Row) -> str:
    facts = [row["agent"], row["model"], row["outcome"] or "no recorded result"]
    if row["round"] is not None:
        facts.insert(0, f"Round {row['round']}")
    if row["input_tokens"] is not None:
        facts.append(f"{row['input_tokens']} + {row['output_tokens']} tokens")
    return ", ".join(filter(None, facts))


def _shorten_answer(row: Row) -> str:
    """Return the answer without the thoughts that are printed as its reasoning, or nothing if it is only the call."""
    answer: str = row["answer"] or ""
    with suppress(ValueError, RecursionError):  # the answer has more than JSON
        if row["call"] is not None and json.loads(answer) == {"call": row["call"]}:
            return ""
    for thought in list_thoughts(answer):
        if thought in (row["reasoning"] or ""):
            answer = answer.replace(thought, "…", 1)
    return answer


def _print_part(label: str, text: str) -> None:
    """Print a text beside its label. Every line is indented, so that a model cannot forge a label or a heading."""
    lines = [printable(line.expandtabs(4)) for line in text.strip().replace("\r\n", "\n").split("\n")]
    if console.is_terminal:
        width = max(console.width - _INDENT, _INDENT)
        lines = [piece.plain for line in lines for piece in Text(line).wrap(console, width, overflow="fold")]
    console.print(Text.assemble((f"  {label}".ljust(_INDENT), "dim"), f"\n{' ' * _INDENT}".join(lines)))
