"""Format the failure of a rule: its line, the error, the call stack and the row that it was working on.

This file is compiled into rule modules and also used in native runs, so both report a failure with the same text.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    Frame = tuple[str, int, str]  # file name, line, function name

# A world stores only the last 256 characters of a failure, so a longer text would lose its file and line.
_MAX_CHARACTERS = 256
_MIN_ERROR_BYTES = 100
_MAX_ROW_BYTES = 80
_COMPREHENSIONS = ("<listcomp>", "<dictcomp>", "<setcomp>")


def format_place(frame: Frame) -> str:
    """Format a stack frame as in ``File "lake.py", line 9, in fish``."""
    file, line, function = frame
    inside = "" if function[0] == "<" else f", in {function}"
    return f'File "{file}", line {line}{inside}'


def format_failure(frames: list[Frame], error: str, row: str) -> str:
    """Format the failure of a rule as one line of at most 256 characters.

    ``frames`` is the call stack within the script, innermost first. ``row`` names the table row that the rule was
    working on, or is empty. If the text is too long, callers are left out from the middle of the stack, and then the
    error is shortened.
    """
    frames = _merge_comprehensions(frames)
    place = format_place(frames[0]) + ": " if frames else ""
    error = ": ".join([line.strip() for line in error[: 2 * _MAX_CHARACTERS].split("\n") if line.strip()])
    row = _shorten(row, _MAX_ROW_BYTES)
    # Only the ends of a deep recursion can fit, and formatting all of it would use a tenth of the call's fuel.
    is_complete = len(frames) <= 10
    shown = frames[1:] if is_complete else frames[1:9] + frames[-1:]
    callers = [f"{file}:{line} in {function}" for file, line, function in shown]
    room = _MAX_CHARACTERS - len(place)
    notes = _format_notes(callers, row, is_complete=is_complete)
    while len(callers) > 1 and len(notes) + min(len(error), _MIN_ERROR_BYTES) > room:
        del callers[-2]  # the last one is the rule
        notes = _format_notes(callers, row, is_complete=False)
    text = place + _shorten(error, max(room - len(notes), _MIN_ERROR_BYTES)) + notes
    return text[:_MAX_CHARACTERS]


def _format_notes(callers: list[str], row: str, *, is_complete: bool) -> str:
    if not is_complete:
        callers = [*callers[:-1], "...", callers[-1]]
    notes = ["called from " + ", ".join(callers)] if callers else []
    if row:
        notes.append(row)
    return " (" + "; ".join(notes) + ")" if notes else ""


def _merge_comprehensions(frames: list[Frame]) -> list[Frame]:
    """Count a comprehension as part of its function, as Python 3.12 and later do."""
    merged: list[Frame] = []
    for frame in frames:
        if merged and merged[-1][2] in _COMPREHENSIONS:
            merged[-1] = (merged[-1][0], merged[-1][1], frame[2])
        else:
            merged.append(frame)
    return merged


def _shorten(text: str, max_bytes: int) -> str:
    """Truncate text to ``max_bytes`` of UTF-8.

    The limit is in bytes, because the sandbox reads only 512 of a failure.
    """
    if len(text.encode()) <= max_bytes:
        return text
    text = text[: max_bytes - 3]
    while len(text.encode()) > max_bytes - 3:
        text = text[:-4]
    return text + "..."
