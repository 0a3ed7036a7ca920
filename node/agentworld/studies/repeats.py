"""Store a request without the long passages that repeat the agent's previous request.

A prompt with ``turn.history`` has all earlier turns, so whole requests would need space in proportion to the square of
the rounds. A request with such a passage is stored with ``changed_messages`` in place of ``messages``. An item is:

- a message;
- ``[START, END]``, which is a slice of the previous messages;
- ``[MESSAGE]``, whose ``content`` is a list of texts and of slices ``[START, END]``. These are slices of the content of
  the previous message at the same position.

The slices of a list ascend and do not overlap, so a small file cannot expand exponentially.

The result is sealed in transcripts, and a rerun must write the same bytes. A change of the search or of its constants
therefore needs a new format of the journal.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from itertools import accumulate
from typing import Any

from agentworld_client.mcp.notes import build_note

CHANGED = "changed_messages"
_MIN_CHARACTERS = 4096  # a shorter passage stays, so that most lines can be read alone
_TEXT_BLOCK = 256


class Requests:
    """The successive requests of one agent in one file."""

    def __init__(self) -> None:
        self._earlier: list[Any] = []

    def shorten(self, request: dict[str, Any]) -> dict[str, Any]:
        """Return the stored form of the next request. Call ``add`` once it is stored."""
        messages, earlier = _list_messages(request), self._earlier
        items: list[Any] = []
        for part, is_repeat in _divide(messages, earlier, block=1):
            if is_repeat:
                items.append([part.start, part.stop])
            else:
                items += [_shorten_text(messages[index], _get_text(earlier, index)) for index in part]
        if not any(isinstance(item, list) for item in items):
            return request
        return _replace(request, "messages", {CHANGED: items})

    def add(self, stored: Mapping[str, Any]) -> dict[str, Any]:
        """Take the next request, and return it whole. It shares the repeated messages with the previous one.

        Raises ValueError, TypeError or LookupError if it is damaged.
        """
        request = dict(stored)
        if CHANGED in stored:
            messages: list[Any] = []
            for item in _check_slices(stored[CHANGED], self._earlier):
                match item:
                    case [start, end]:
                        messages += self._earlier[start:end]
                    case [message]:
                        messages.append(_expand_text(message, _get_text(self._earlier, len(messages))))
                    case _:
                        messages.append(item)
            request = _replace(stored, CHANGED, {"messages": messages})
        self._earlier = _list_messages(request)
        return request


class RequestNotes:
    """Applies ``build_note`` to the requests of one agent, without searching its history for keys in every turn."""

    def __init__(self) -> None:
        self._known: dict[object, Any] = {}

    def build(self, request: dict[str, Any]) -> dict[str, Any]:
        """Return a request as a note stores it."""
        keys = [_identify(message) for message in request["messages"]]
        new = {str(index): request["messages"][index] for index, key in enumerate(keys) if key not in self._known}
        note = build_note(request | {"messages": new})
        note["messages"] = [self._known.get(key) or note["messages"][str(index)] for index, key in enumerate(keys)]
        self._known = {key: message for key, message in zip(keys, note["messages"], strict=True) if key}
        return note


def _identify(message: Mapping[str, Any]) -> tuple[object, ...] | None:
    """Return the items of a message that has only texts. Other values could change in place."""
    return tuple(message.items()) if set(map(type, message.values())) == {str} else None


def _list_messages(request: Mapping[str, Any]) -> list[Any]:
    messages = request.get("messages")
    return messages if isinstance(messages, list) else []


def _get_text(messages: list[Any], index: int) -> str:
    match messages[index : index + 1]:
        case [{"content": str(text)}]:
            return text
    return ""


def _replace(fields: Mapping[str, Any], name: str, replacement: dict[str, Any]) -> dict[str, Any]:
    """Replace a field in its place. The order of the fields is sealed too."""
    return dict(pair for item in fields.items() for pair in (replacement.items() if item[0] == name else [item]))


def _shorten_text(message: dict[str, Any], earlier: str) -> Any:
    text = message.get("content")
    if not isinstance(text, str) or min(len(text), len(earlier)) < _MIN_CHARACTERS:
        return message
    items = [
        [part.start, part.stop] if is_repeat else text[part.start : part.stop]
        for part, is_repeat in _divide(text, earlier, block=_TEXT_BLOCK)
    ]
    return message if items == [text] else [message | {"content": items}]


def _expand_text(message: dict[str, Any], earlier: str) -> dict[str, Any]:
    items = _check_slices(message["content"], earlier)
    return message | {"content": "".join(item if isinstance(item, str) else earlier[slice(*item)] for item in items)}


def _check_slices(items: list[Any], earlier: Sequence[Any]) -> list[Any]:
    bounds = [
        0,
        *(bound for item in items if isinstance(item, list) and len(item) != 1 for bound in item),
        len(earlier),
    ]
    if bounds != sorted(bounds):
        raise ValueError("a slice is outside of the previous request")
    return items


def _divide(items: str | list[Any], earlier: Any, *, block: int) -> Iterator[tuple[range, bool]]:
    """Yield the parts of a text or a list: a range of ``earlier`` with True, or a range of new items with False.

    The distance between two searches doubles until one succeeds, so that a wholly new request costs few of them.
    """
    done = position = cursor = 0
    distance = block
    while position + block <= len(items):
        repeat = _find_repeat(items, earlier, position=position, cursor=cursor, block=block)
        if not repeat:
            position, distance = position + distance, distance * 2
            continue
        if done < position:
            yield range(done, position), False
        yield repeat, True
        done = position = position + len(repeat)
        cursor, distance = repeat.stop, block
    if done < len(items):
        yield range(done, len(items)), False


def _find_repeat(items: str | list[Any], earlier: Any, *, position: int, cursor: int, block: int) -> range | None:
    """Return the part of ``earlier`` after ``cursor`` that the items at ``position`` repeat, if it is long enough."""
    try:
        start = earlier.index(items[position : position + block] if isinstance(items, str) else items[position], cursor)
    except ValueError:
        return None
    end, shift = start, position - start
    while end + block <= len(earlier) and earlier[end : end + block] == items[end + shift : end + shift + block]:
        end += block
    sizes = [end - start] if isinstance(items, str) else accumulate(map(len, map(json.dumps, earlier[start:end])))
    return range(start, end) if any(size >= _MIN_CHARACTERS for size in sizes) else None
