"""Read a model's response: its calls, its token usage, and the reason why it has no call.

A response is plain text, a chat completion as JSON, or the error with which a content filter rejected the prompt. The
reading depends on nothing else, so a rerun from the recorded responses makes the same calls.
"""

from __future__ import annotations

import json
import re
from typing import Any

from agentworld_core.dataclass import dataclass

Call = tuple[str, dict[str, Any]]

_FILTER_CODES = ("content_filter", "content_policy_violation", "data_inspection_failed")
_FILTER_REASONS = ("content_filter", "safety", "prohibited_content", "recitation", "guardrail_intervened")
_LENGTH_REASONS = ("length", "max_tokens", "model_length")
_END_OF_THOUGHTS = re.compile(r"</(?:think|thinking|thought|reasoning)>|\[/THINK\]")
_START_OF_THOUGHTS = re.compile(r"\s*(?:<(?:think|thinking|thought|reasoning)>|\[THINK\])")
_FENCE = re.compile(r"```(?:json)?\s*(?=[{\[])", re.IGNORECASE)
_MAX_CALLS = 32
_MAX_DEPTH = 32


@dataclass(frozen=True)
class Reply:
    """The meaning of a response. A model abstains if there are no ``calls`` and no ``failure``."""

    response: Any
    answer: str | None = None
    usage: dict[str, int] | None = None
    calls: tuple[Call, ...] = ()
    failure: str | None = None
    error: str | None = None

    @property
    def note(self) -> dict[str, Any]:
        """The fields for the turn's note in a transcript."""
        fields = {name: getattr(self, name) for name in ("answer", "usage", "failure", "error", "response")}
        return {name: value for name, value in fields.items() if value is not None}

    @property
    def text(self) -> str:
        """The answer with its native tool calls. It is never empty, because some APIs reject an empty message."""
        lines = [self.answer or ""]
        message = field_at(self.response, "choices", 0, "message")
        if field_at(message, "tool_calls") or field_at(message, "function_call"):
            lines += [json.dumps({"call": {"tool": tool, "arguments": arguments}}) for tool, arguments in self.calls]
        return "\n".join(lines).strip() or "(no answer)"


def read_response(response: Any) -> Reply:
    """Return the meaning of a response. An answer that was cut off or filtered makes no call, even if it has one."""
    choice = {"message": {"content": response}} if isinstance(response, str) else field_at(response, "choices", 0)
    message = field_at(choice, "message")
    content = field_at(message, "content")
    answer = content if isinstance(content, str) else _join_parts(content, "text")
    usage = _read_usage(field_at(response, "usage"))
    reason = str(field_at(choice, "finish_reason")).lower()
    refusal = field_at(message, "refusal") or _join_parts(content, "refusal")
    if is_filtered(response):
        failure, error = "filtered", "the provider's content filter blocked the prompt or the answer"
    elif refusal or reason == "refusal":
        failure, error = "refused", f"the model refuses: {refusal or answer or 'it gives no reason'}"
    elif reason in _LENGTH_REASONS:
        failure, error = "truncated", "the answer reached the limit of tokens; raise max_tokens"
    else:
        try:
            return Reply(response, answer, usage, _read_calls(message, answer or ""))
        except ValueError as invalid:
            failure, error = "invalid", str(invalid)
    return Reply(response, answer, usage, failure=failure, error=error)


def is_filtered(response: Any) -> bool:
    """Return whether a content filter has ended the answer, or has rejected the prompt with an error."""
    error = field_at(response, "error")
    return (
        str(field_at(response, "choices", 0, "finish_reason")).lower().startswith(_FILTER_REASONS)
        or field_at(error, "code") in _FILTER_CODES
        or field_at(error, "metadata", "flagged_input") is not None  # OpenRouter
        or (field_at(error, "code") == "invalid_prompt" and "flagged" in str(field_at(error, "message")))  # OpenAI
    )


def field_at(value: Any, *path: str | int) -> Any:
    """Return the part of a JSON value at a path, or None if the value has another shape."""
    for step in path:
        if isinstance(value, dict):
            value = value.get(step)
        elif isinstance(value, list) and isinstance(step, int) and step < len(value):
            value = value[step]
        else:
            return None
    return value


def _join_parts(content: Any, kind: str) -> str | None:
    """Return the text of the parts of one kind, if the content is a list of parts."""
    parts = content if isinstance(content, list) else []
    texts = [field_at(part, kind) for part in parts if field_at(part, "type") in (kind, f"output_{kind}", None)]
    return "".join(text for text in texts if isinstance(text, str)) or None


def _read_usage(usage: Any) -> dict[str, int] | None:
    """Return the token counts. Cached tokens are part of the input, and reasoning tokens are part of the output."""
    read = _find_count(usage, "prompt_tokens", "input_tokens")
    written = _find_count(usage, "completion_tokens", "output_tokens")
    if read is None or written is None:
        return None
    counts = {
        "input_tokens": read,
        # Some APIs bill reasoning as output, but include it only in the total.
        "output_tokens": max(written, (_find_count(usage, "total_tokens") or 0) - read),
        "cached_tokens": _find_count(usage, "prompt_tokens_details.cached_tokens", "prompt_cache_hit_tokens"),
        "reasoning_tokens": _find_count(usage, "completion_tokens_details.reasoning_tokens"),
    }
    return {name: count for name, count in counts.items() if count is not None}


def _find_count(usage: Any, *paths: str) -> int | None:
    values = (field_at(usage, *path.split(".")) for path in paths)
    return next((int(value) for value in values if type(value) in (int, float) and 0 <= value < 2**53), None)


def _read_calls(message: Any, answer: str) -> tuple[Call, ...]:
    """Return the native tool calls of a message, or else the calls in its text. Raises ValueError if one is invalid."""
    native = field_at(message, "tool_calls")
    if isinstance(native, list) and native:
        calls = [_convert_native_call(field_at(call, "function")) for call in native]
    elif function := field_at(message, "function_call"):
        calls = [_convert_native_call(function)]
    else:
        match _find_json(answer):
            case {"call": None}:
                return ()
            case {"call": call}:
                calls = call if isinstance(call, list) else [call]
            case _:
                raise ValueError("the answer is not a call")
    if len(calls) > _MAX_CALLS:
        raise ValueError(f"the answer has more than {_MAX_CALLS} calls")
    return tuple(map(_check_call, calls))


def _convert_native_call(function: Any) -> dict[str, Any]:
    arguments = field_at(function, "arguments") or {}
    try:
        arguments = json.loads(arguments) if isinstance(arguments, str) else arguments
    except (ValueError, RecursionError):
        raise ValueError("the arguments of a tool call are not JSON") from None
    return {"tool": field_at(function, "name"), "arguments": arguments}


def _find_json(answer: str) -> Any:
    """Parse the whole answer, or the text after the model's thoughts, or the code fence in that text."""
    conclusion = _END_OF_THOUGHTS.split(answer, maxsplit=1)[-1]
    if _START_OF_THOUGHTS.match(conclusion):  # a call in unfinished thoughts is only a draft
        raise ValueError("the answer ends within the model's thoughts")
    for text in (answer, conclusion):
        try:
            return json.loads(text.strip().removeprefix("\ufeff"))
        except (ValueError, RecursionError):
            continue
    fence = _FENCE.search(conclusion)
    if fence is None:
        raise ValueError("the answer is not JSON" if conclusion.strip() else "the answer is empty")
    try:
        value, end = json.JSONDecoder().raw_decode(conclusion, fence.end())
    except (ValueError, RecursionError):
        raise ValueError("the answer is not JSON") from None
    if _FENCE.search(conclusion, end):
        raise ValueError("the answer has several code fences with JSON")
    return value


def _check_call(call: Any) -> Call:
    tool = field_at(call, "tool")
    if not isinstance(tool, str) or not isinstance(arguments := call.get("arguments", {}), dict):
        raise ValueError("the answer is not a call")  # noqa: TRY004
    if _is_deeper(arguments, _MAX_DEPTH):
        raise ValueError("the arguments are nested too deeply")
    try:
        json.dumps([tool, arguments], allow_nan=False, ensure_ascii=False).encode()
    except ValueError:
        raise ValueError("the call contains NaN, infinity or half a character") from None
    return tool, arguments


def _is_deeper(value: Any, levels: int) -> bool:
    items = list(value.values()) if isinstance(value, dict) else value
    return isinstance(items, list) and (levels == 0 or any(_is_deeper(item, levels - 1) for item in items))
