"""Find the call in the text of a model's answer.

Many APIs ignore the schema of a request, so the call may stand between sentences, in a code fence, or after thoughts.
"""

from __future__ import annotations

import json
import re
from typing import Any

# The marks around thoughts that a server has left in the text.
_THOUGHTS = {
    **{f"<{tag}>": f"</{tag}>" for tag in ("think", "thinking", "thought", "thoughts", "reasoning", "seed:think")},
    **{f"<{tag}>": f"</{tag}>" for tag in ("analysis", "reflection", "scratchpad")},
    "[think]": "[/think]",
    "◁think▷": "◁/think▷",
    "<|begin_of_thought|>": "<|end_of_thought|>",
    "<|start_thinking|>": "<|end_thinking|>",
    "<|channel|>analysis": "<|channel|>final",
    "<|channel>thought": "<channel|>",
}
_ENDS = (*_THOUGHTS.values(), "assistantfinal")
_MARKS = "|".join(map(re.escape, [*_THOUGHTS, *_ENDS]))
_TOKEN = re.compile(rf"""{_MARKS}|\{{(?=\s*")|["']call["']\s*:\s*(?=[{{\[n])""", re.IGNORECASE | re.ASCII)
_MAX_BROKEN_OBJECTS = 200  # each takes time in proportion to the whole text
_SEVERAL = "the answer has several different calls"

_END_OF_THOUGHTS = re.compile(r"</(?:think|thinking|thought|reasoning)>|\[/THINK\]")
_START_OF_THOUGHTS = re.compile(r"\s*(?:<(?:think|thinking|thought|reasoning)>|\[THINK\])")
_FENCE = re.compile(r"```(?:json)?\s*(?=[{\[])", re.IGNORECASE)


def find_call(answer: str) -> Any:
    """Return the value of the one ``{"call": ...}`` outside the thoughts. Raises ValueError if there is none."""
    calls = list_calls(answer)
    if not calls:
        raise ValueError("the answer has no call" if answer.strip() else "the answer is empty")
    if any(isinstance(call, _Broken) for call in calls):
        raise ValueError(_SEVERAL if calls[1:] else "the call is not valid JSON")
    if len({json.dumps(call, sort_keys=True) for call in calls}) > 1:
        raise ValueError(_SEVERAL)
    return calls[0]


class _Broken:
    """A call that is not JSON. It may be the model's correction of a valid call, so it must not be ignored."""


class _Object(dict[str, Any]):
    """A JSON object that keeps the values of a repeated key ``call``."""

    def __init__(self, pairs: list[tuple[str, Any]]):
        super().__init__(pairs)
        self.calls = [value for name, value in pairs if name == "call"]


def list_calls(answer: str) -> list[Any]:
    """Return the values of all ``{"call": ...}`` outside the thoughts."""
    return _scan(answer)[0]


def list_thoughts(answer: str) -> list[str]:
    """Return the texts between the marks of thoughts, including unfinished thoughts."""
    return [thought.strip() for thought in _scan(answer)[1] if thought.strip()]


def _scan(answer: str) -> tuple[list[Any], list[str]]:
    """Return the calls and the thoughts. A mark within a JSON string is ordinary text."""
    decoder = json.JSONDecoder(object_pairs_hook=_Object, strict=False)  # a speech may have raw line breaks
    calls: list[Any] = []
    thoughts: list[str] = []
    position = broken = 0
    while token := _TOKEN.search(answer, position):
        position, mark = token.end(), token[0].lower()
        if mark in _THOUGHTS:
            end = re.compile(re.escape(_THOUGHTS[mark]), re.IGNORECASE).search(answer, position)
            thoughts.append(answer[position : end and end.start()])
            if end is None:  # a call in unfinished thoughts is only a draft
                break
            position = end.end()
        elif mark in _ENDS:  # the server's template has opened the thoughts, so all of the text so far is in them
            calls, thoughts = [], [answer[: token.start()]]
        elif mark != "{":
            calls.append(_Broken())
        else:
            try:
                value, position = decoder.raw_decode(answer, token.start())
                calls += value.calls
            except ValueError, RecursionError:
                broken += 1
                if broken > _MAX_BROKEN_OBJECTS:
                    return [_Broken()], thoughts
    return calls, thoughts


def find_call_as_released(answer: str) -> Any:
    """Find the call as release 0.4.0 did. Its transcripts have the texts of these errors, so nothing may change."""
    match _parse_conclusion(answer):
        case {"call": call}:
            return call
    raise ValueError("the answer is not a call")


def _parse_conclusion(answer: str) -> Any:
    """Parse the whole answer, or the text after the model's thoughts, or the code fence in that text."""
    conclusion = _END_OF_THOUGHTS.split(answer, maxsplit=1)[-1]
    if _START_OF_THOUGHTS.match(conclusion):  # a call in unfinished thoughts is only a draft
        raise ValueError("the answer ends within the model's thoughts")
    for text in (answer, conclusion):
        try:
            return json.loads(text.strip().removeprefix("\ufeff"))
        except ValueError, RecursionError:
            continue
    fence = _FENCE.search(conclusion)
    if fence is None:
        raise ValueError("the answer is not JSON" if conclusion.strip() else "the answer is empty")
    try:
        value, end = json.JSONDecoder().raw_decode(conclusion, fence.end())
    except ValueError, RecursionError:
        raise ValueError("the answer is not JSON") from None
    if _FENCE.search(conclusion, end):
        raise ValueError("the answer has several code fences with JSON")
    return value
