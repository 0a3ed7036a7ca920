"""Build the notes that a program adds to a transcript: a model's messages, its answer and its token usage.

A sealed line cannot be corrected, and transcripts are made to be shared. Every note is therefore searched for
credentials before it is written. They arrive by accident: in the settings of a request, or in an error that quotes one.
"""

from __future__ import annotations

import dataclasses
import datetime
import enum
import math
import os
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import PurePath
from typing import Any

from agentworld_core.errors import InvalidField
from agentworld_util.numpy_values import library_of, unwrap
from agentworld_util.redaction import redact_urls

FAILURES = ("invalid", "refused", "timeout", "error", "truncated", "filtered")

_REDACTED = "[redacted]"
_SECRET_NAME = re.compile(
    r"(api[-_]?key|ai_key|access[-_]key|authorization|(access|auth|api|bearer|hf|agentworld|mcp)[-_]token)$",
    re.IGNORECASE,
)
_MIN_SECRET_LENGTH = 8
# Local servers take any key, such as "anything", "not-needed" or "1234". A model may write those words itself.
_PLACEHOLDER = re.compile(r"(?!(.*[a-z][A-Z]){2})\D{1,20}|[\d.]{1,12}")
_SECRET_TEXT = re.compile(
    r"\b(sk-|hf_|gsk_|xai-|AIza)[\w-]{20,}|(?<=\bBearer )[\w.~+/=-]{16,}|(?<=[?&]key=)[\w-]{16,}", re.ASCII
)
_MAX_DEPTH = 64
_reads_environment = ContextVar("reads_environment", default=True)

# The names that providers have for the counts of input and output tokens. The first name of each is required. Anthropic
# counts cached input separately, and Google the model's thoughts.
_USAGE_NAMES = (
    (("prompt_tokens",), ("completion_tokens",)),
    (("input_tokens", "cache_creation_input_tokens", "cache_read_input_tokens"), ("output_tokens",)),
    (("prompt_token_count", "tool_use_prompt_token_count"), ("candidates_token_count", "thoughts_token_count")),
)


def build_note(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Return the JSON form of a note without credentials, and without the fields that are None.

    Raises InvalidField if a field has no JSON form, or if the usage or the failure could not be counted later.
    """
    given = {name: value for name, value in fields.items() if value is not None}
    note: dict[str, Any] = _to_json(given, _find_secrets(), path=())
    if note.get("failure", FAILURES[0]) not in FAILURES:
        remedy = "pass the text of an error as error=..."
        raise InvalidField(f"must be one of {', '.join(FAILURES)}", field="failure", remedy=remedy)
    if not isinstance(note.get("model", ""), str):
        raise InvalidField("must be a string", field="model", remedy="pass the name of the model")
    if "usage" in note:
        count_tokens(note["usage"])
    if isinstance(given.get("error"), BaseException):
        note["error"] = redact_error(note["error"])
    if "error" in note:
        note.setdefault("failure", "timeout" if _is_timeout(given["error"]) else "error")
    return note


def redact(text: str) -> str:
    """Return a text as a note would store it, without API keys and without the passwords in URLs.

    It removes text in the form of a bearer token or of a common provider's key. It also removes the values of
    environment variables with names such as ``OPENAI_API_KEY`` or ``HF_TOKEN``, if they have at least eight characters.
    A placeholder such as ``anything``, which is only a few words or a short number, stays.

    Pass a model's answer through this before you act on it. A rerun from the transcript then makes the same calls.
    """
    return _redact(text, _find_secrets())


def redact_error(text: str) -> str:
    """Return the text of an error without credentials, even short ones. Servers quote the keys that they reject."""
    return _redact(text, _find_keys())


def redact_response(response: Any, keys: Sequence[str] = ()) -> Any:
    """Return the JSON form of an API's response without credentials, including the ``keys`` of the request.

    A model never sees the key, so a placeholder stays in its answer. It is removed from the server's own fields.
    """
    in_answer = [*_find_secrets(), *(key for key in keys if not _PLACEHOLDER.fullmatch(key))]
    elsewhere = [*_find_keys(), *keys]
    if not isinstance(response, dict):
        return _to_json(response, elsewhere, path=("response",))
    answer = {name: value for name, value in response.items() if name in ("choices", "model")}
    converted = _to_json(response | dict.fromkeys(answer), elsewhere, path=("response",))
    return converted | _to_json(answer, in_answer, path=("response",))


@contextmanager
def ignoring_environment() -> Iterator[None]:
    """Build notes from recorded values. Their keys are removed already, and the reader's keys must not change them."""
    token = _reads_environment.set(False)
    try:
        yield
    finally:
        _reads_environment.reset(token)


def is_stored_as(fields: Mapping[str, Any], stored: object) -> bool:
    """Return whether ``build_note`` turns the fields into ``stored`` in some environment."""
    with ignoring_environment():
        return _matches(build_note(fields), stored)


def _matches(value: Any, stored: Any) -> bool:
    """Compare two JSON values. The mark of a removed key stands for any word."""
    if value == stored:
        return True
    if isinstance(value, dict) and isinstance(stored, dict):
        return value.keys() == stored.keys() and all(_matches(value[name], stored[name]) for name in value)
    if isinstance(value, list) and isinstance(stored, list):
        return len(value) == len(stored) and all(map(_matches, value, stored, strict=True))
    if isinstance(value, str) and isinstance(stored, str) and _REDACTED in stored:
        first, *others = map(re.escape, stored.split(_REDACTED))
        # Atomic groups keep the time linear, however many marks a model has written.
        pattern = first + "".join(rf"(?>\S+?{text})" for text in others[:-1]) + rf"\S+{others[-1]}"
        return re.fullmatch(pattern, value) is not None
    return False


def _remove_secrets(text: str, secrets: Iterable[str]) -> str:
    """Return a text without the given secrets. A short one is removed only where it is a whole word or number."""
    for secret in sorted(filter(None, secrets), key=len, reverse=True):
        if len(secret) >= _MIN_SECRET_LENGTH:
            text = text.replace(secret, _REDACTED)
        else:
            text = re.sub(rf"(?<!\w)(?<!\d\.){re.escape(secret)}(?!\w|\.\d)", _REDACTED, text)
    return text


def _find_keys() -> list[str]:
    """Return the values of the environment variables that hold credentials."""
    if not _reads_environment.get():
        return []
    return sorted({text.strip() for name, text in os.environ.items() if _SECRET_NAME.search(name)})


def _find_secrets() -> list[str]:
    """Return the keys in the environment that cannot be a part of an ordinary text."""
    return [key for key in _find_keys() if len(key) >= _MIN_SECRET_LENGTH and not _PLACEHOLDER.fullmatch(key)]


def count_tokens(usage: Any) -> tuple[int, int]:
    """Return the numbers of input and output tokens in a provider's usage. Raises InvalidField for another format."""
    for inputs, outputs in _USAGE_NAMES:
        if isinstance(usage, dict) and inputs[0] in usage and outputs[0] in usage:
            return _add_counts(usage, inputs), _add_counts(usage, outputs)
    remedy = 'pass the usage of the response, or {"input_tokens": 120, "output_tokens": 15}'
    raise InvalidField("has no token counts", field="usage", remedy=remedy)


def _add_counts(usage: Mapping[str, Any], names: tuple[str, ...]) -> int:
    counts = {name: usage[name] for name in names if usage.get(name) is not None}
    for name, count in counts.items():
        if type(count) is not int or count < 0:
            raise InvalidField("must be an integer of at least 0", field=f"usage.{name}", value=count)
    return sum(counts.values())


def _is_timeout(error: object) -> bool:
    """Return whether an error is a timeout. Those of httpx, requests and the providers' SDKs are no TimeoutError."""
    return any("Timeout" in base.__name__ for base in type(error).__mro__)


def _to_json(value: Any, secrets: list[str], *, path: tuple[str, ...]) -> Any:
    """Convert a value to JSON types, and remove credentials from it. ``path`` is its place in the note."""
    if len(path) > _MAX_DEPTH:
        raise InvalidField("is nested too deeply, or contains itself", field=path[0])
    value = _unwrap(value)
    if isinstance(value, str):
        return _redact(value, secrets)
    if isinstance(value, Mapping):
        converted = {}
        for key, item in value.items():
            name = _redact(str(key), secrets)
            is_secret = item is not None and _SECRET_NAME.search(name)
            converted[name] = _REDACTED if is_secret else _to_json(item, secrets, path=(*path, name))
        return converted
    if isinstance(value, list | tuple):
        return [_to_json(item, secrets, path=(*path, str(index))) for index, item in enumerate(value)]
    if isinstance(value, float) and not math.isfinite(value):
        return str(value)  # JSON has no infinity, which is a valid log probability
    if value is None or isinstance(value, int | float):
        return value
    remedy = "convert it to dicts, lists, strings and numbers"
    raise InvalidField(f"has the type {type(value).__name__}, which is not JSON", field=".".join(path), remedy=remedy)


def _unwrap(value: Any) -> Any:
    """Return the plain form of an object of the kinds that the SDKs of providers and frameworks return."""
    if isinstance(value, BaseException):
        return f"{type(value).__name__}: {value}".removesuffix(": ")  # its repr may list the headers of a request
    if isinstance(value, enum.Enum):
        return value.value
    if isinstance(value, datetime.date | PurePath):
        return str(value)
    if isinstance(value, bytes):
        return value.hex()
    if dataclasses.is_dataclass(value):
        return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    if library_of(value) == "numpy":
        return unwrap(value)
    for method in ("model_dump", "tolist"):  # Pydantic, and the arrays of other libraries
        if hasattr(value, method):
            return getattr(value, method)()
    return value


def _redact(text: str, secrets: list[str]) -> str:
    text = _SECRET_TEXT.sub(_REDACTED, _remove_secrets(text, secrets))
    return redact_urls(text) if "://" in text else text
