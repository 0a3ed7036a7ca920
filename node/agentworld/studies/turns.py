"""Present the recorded turns of language models as rows.

A study's turns come from its journal. Studies of release 0.3.0 and the directories of ``agentworld mcp --record`` have
only transcripts, in which a turn is a note with the tool calls before it.
"""

from __future__ import annotations

import json
import warnings
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from agentworld.studies.answer_text import list_thoughts
from agentworld.studies.journal import JOURNAL, PlayedTurn, Record, read_record
from agentworld.studies.repeats import Requests
from agentworld.studies.responses import field_at, read_response
from agentworld_client.mcp.notes import count_tokens
from agentworld_client.mcp.transcript import find_transcripts
from agentworld_client.mcp.usage import RecordedTurn, find_outcome, split_turns
from agentworld_core.errors import InvalidField
from agentworld_util.os_errors import reason_of

Row = dict[str, Any]
# A response may have the same thoughts in several of these fields, so only the first one with a text is used.
_FIELDS = ("reasoning_content", "reasoning", "thinking", "reasoning_details", "thinking_blocks")


class Turns(NamedTuple):
    """The rows of a directory, and a warning if they are not those of a whole study."""

    rows: list[Row]
    warning: str | None


class Conversation(NamedTuple):
    """The text of the system messages, the number of messages from earlier turns, and the text of the other ones."""

    system: str
    history: int
    prompt: str


def read_turns(directory: Path | str) -> list[dict[str, Any]]:
    """Return a dict for each turn of a study, ready for ``pandas.DataFrame``. This needs neither rules nor a script.

    The columns are ``round``, ``agent``, ``model``, ``prompt``, ``reasoning``, ``answer``, ``call``, ``result``,
    ``outcome``, ``error``, ``input_tokens``, ``output_tokens``, ``messages`` and ``finished``. The manual is
    docs/reference/studies.md.

    If the study is running or was stopped, this warns, and ``finished`` is False. The files are not verified. Raises
    InvalidField if the directory has no study.
    """
    rows, warning = load_turns(Path(directory))
    if warning:
        warnings.warn(warning, stacklevel=2)
    return rows


def load_turns(path: Path) -> Turns:
    """Read a study's directory, a directory of transcripts, or one file of either."""
    directory = path.parent if path.is_file() else path
    finished: bool | None
    try:
        if (directory / JOURNAL).exists():
            record = read_record(directory)
            rows = [_convert_played(turn) for turn in list_current_turns(record)]
            finished = is_finished(record)
            if path.suffix == ".jsonl" and path != directory:
                rows = [row for row in rows if row["agent"] == path.stem]
        else:
            rows, finished = _read_transcripts(path)
    except OSError as error:
        problem = f"has neither {JOURNAL} nor transcripts"
        if not isinstance(error, IsADirectoryError):
            problem = f"cannot be read: {reason_of(error)}"
        raise InvalidField(problem, field=str(error.filename or path), remedy="pass the directory of a study") from None
    warning = f"{directory}: the study is running or was stopped, so its {len(rows)} turns are not the whole run"
    return Turns([row | {"finished": finished} for row in rows], warning if finished is False else None)


def split_messages(messages: object) -> Conversation:
    """Divide the messages of a request. A note may have them in any form, and an unknown one is shown as JSON."""
    system, others = [], []
    for message in messages if isinstance(messages, list) else filter(None, [messages]):
        if field_at(message, "role") in ("system", "developer"):
            system.append(_format_content(message))
        else:
            others.append(message)
    # An assistant's message at the very end is the start of the answer, and belongs to this turn.
    ends = [index for index, message in enumerate(others[:-1], 1) if field_at(message, "role") == "assistant"]
    history = max(ends, default=0)
    return Conversation("\n".join(system), history, "\n".join(map(_format_content, others[history:])))


def _format_content(message: object) -> str:
    content = field_at(message, "content") if isinstance(message, dict) and "content" in message else message
    parts = content if isinstance(content, list) else [content]
    return "\n".join(_format_value(field_at(part, "text") or part) or "" for part in parts)


def _format_value(value: object) -> str | None:
    return value if value is None or isinstance(value, str) else json.dumps(value, ensure_ascii=False)


def _convert_played(turn: PlayedTurn) -> Row:
    answer, reply = turn.answer, read_response(turn.answer.response, turn.answer.format)
    calls, error = turn.calls, turn.error
    if turn.outcome is None:
        calls, error = [{"tool": tool, "arguments": arguments} for tool, arguments in reply.calls], reply.error
    note = reply.note | {"round": answer.round, "messages": answer.request.get("messages"), "error": error}
    return _build_row(answer.agent, answer.model, note=note, calls=calls, outcome=turn.outcome)


def _read_transcripts(path: Path) -> tuple[list[Row], bool | None]:
    """Return the rows in the order of the ledger, and whether their study is finished, or None without a study."""
    transcripts = [split_turns(file) for file in find_transcripts(path)]
    dated = [pair for agent, turns in transcripts for pair in _convert_transcript(agent, turns)]
    rows = [row for _, row in sorted(dated, key=lambda pair: pair[0])]
    if not any("study" in turn.note for _, turns in transcripts for turn in turns):
        return rows, None
    # Release 0.3.0 asked every agent in every round.
    is_cut = len({len(turns) for _, turns in transcripts}) > 1 or any(turns[-1].entries for _, turns in transcripts)
    return [row for row in rows if row["round"] is not None], not is_cut


def _convert_transcript(agent: str, turns: Sequence[RecordedTurn]) -> Iterator[tuple[tuple[int, int], Row]]:
    """Yield each row with the heights of its first and last call. A call without a note gets a row of its own."""
    heights, requests = (0, 0), Requests()
    for turn in turns:
        calls = [{**entry, "result": entry.get("answer")} for entry in turn.entries]
        if not turn.has_note:
            for call, outcome in zip(calls, turn.calls, strict=True):
                row = _build_row(agent, turn.model, note={}, calls=[call], outcome=find_outcome([outcome], None))
                yield (call.get("height", 0),) * 2, row
            continue
        if calls:
            heights = calls[0].get("height", 0), calls[-1].get("height", 0)
        if "study" in turn.note:  # the study has looked on the model's behalf
            calls = calls[1:]
        try:
            note = requests.add(turn.note)
        except ValueError, TypeError, LookupError:
            message = f"has a note in round {turn.note.get('round')} that does not fit the previous one"
            raise InvalidField(message, field=f"{agent}.jsonl", remedy="use the original, unmodified file") from None
        yield heights, _build_row(agent, turn.model, note=note, calls=calls, outcome=turn.outcome)


def _build_row(
    agent: str, model: str, *, note: Mapping[str, Any], calls: Sequence[Mapping[str, Any]], outcome: str | None
) -> Row:
    made = [{"tool": call["tool"], "arguments": call.get("arguments", {})} for call in calls]
    input_tokens, output_tokens = count_tokens(note["usage"]) if note.get("usage") else (None, None)
    return {
        "round": note["round"] if isinstance(note.get("round"), int) else None,
        "agent": agent,
        "model": model,
        "prompt": split_messages(note.get("messages")).prompt or None,
        "reasoning": read_reasoning(note.get("response", note.get("answer"))),
        "answer": _format_value(note.get("answer")),
        "call": made[0] if len(made) == 1 else made or None,
        "result": "\n".join(call["result"] for call in calls if call.get("result")) or None,
        "outcome": outcome,
        "error": _format_value(note.get("error")),
        "input_tokens": input_tokens,
        "output_tokens": output_tokens,
        "messages": note.get("messages"),
    }


def read_reasoning(response: Any) -> str | None:
    """Return the readable thoughts of a response. Encrypted ones and signatures are left out."""
    message = field_at(response, "choices", 0, "message")
    content = field_at(message, "content")
    parts = content if isinstance(content, list) else []
    thoughts = [part for part in parts if field_at(part, "type") in ("thinking", "reasoning")]
    thoughts += [part for part in parts if field_at(part, "thought") is True]
    for value in [*(field_at(message, name) for name in _FIELDS), thoughts]:
        if text := "\n".join(_find_texts(value)).strip():
            return text
    return "\n".join(list_thoughts(read_response(response).answer or "")) or None


def _find_texts(value: Any) -> Iterator[str]:
    if isinstance(value, str):
        yield value
    elif isinstance(value, list):
        for item in value:
            yield from _find_texts(item)
    elif isinstance(value, dict):
        yield from _find_texts([value.get(name) for name in ("text", "thinking", "summary")])


def list_current_turns(record: Record) -> list[PlayedTurn]:
    """Return the turns of the latest run in the order of the rounds, without skipped turns and replaced answers.

    An answer that has not been applied has no outcome. The journals of 0.4.0 have no turns, so their calls and outcomes
    come from the transcripts.
    """
    noted = {(turn.note.get("round"), agent): turn for agent, turn in _read_old_transcripts(record)}
    turns = [*record.turns]
    for key, answer in record.unplayed.items():
        if (turn := noted.get(key)) is None:
            turns.append(PlayedTurn(answer))
        else:
            calls = [call | {"result": call["answer"]} for call in turn.entries[1:]]  # the first is the study's look
            turns.append(PlayedTurn(answer, calls, turn.outcome, turn.note.get("error")))
    return sorted(turns, key=lambda turn: turn.answer.round)


def is_finished(record: Record) -> bool:
    """Return whether the latest run has reached its end."""
    if record.format > 1 or not record.has_ended:
        return record.is_finished
    # Release 0.4.0 did not record why it ended. If it stopped, an agent has looked without getting an answer.
    turns = [turn for _, turn in _read_old_transcripts(record)]
    return bool(turns) and not any(turn.entries and not turn.has_note for turn in turns)


def _read_old_transcripts(record: Record) -> Iterator[tuple[str, RecordedTurn]]:
    if record.format > 1:
        return
    directory = record.path.parent
    places = [directory] if record.has_ended else [directory / ".work", directory]  # a killed study leaves the first
    for path in (path for place in places for path in find_transcripts(place)):
        if path.is_file() and path.stat().st_size:
            agent, turns = split_turns(path)
            yield from ((agent, turn) for turn in turns)
