"""Python's ``json.dumps`` and ``json.loads`` for rule scripts, with the same output as in CPython.

The parser is recursive descent. Each ``_parse`` function takes the text and an offset, and returns the value and the
offset after it.
"""

_SHORT = {'"': '\\"', "\\": "\\\\", "\n": "\\n", "\r": "\\r", "\t": "\\t", "\b": "\\b", "\f": "\\f"}
_LONG = {"n": "\n", "r": "\r", "t": "\t", "b": "\b", "f": "\f", "/": "/", "\\": "\\", '"': '"'}
_WORDS = {
    "null": None, "true": True, "false": False,
    "NaN": float("nan"), "Infinity": float("inf"), "-Infinity": -float("inf"),
}  # fmt: skip


class JSONDecodeError(ValueError):
    pass


def _wrong(why, text, at):
    line, column = text.count("\n", 0, at) + 1, at - text.rfind("\n", 0, at)
    return JSONDecodeError(f"{why}: line {line} column {column} (char {at})")


def _text(value, ascii_only):
    parts = []
    for letter in value:
        code = ord(letter)
        if letter in _SHORT:
            letter = _SHORT[letter]
        elif code > 0xFFFF and ascii_only:
            code -= 0x10000
            letter = "\\u%04x\\u%04x" % (0xD800 + (code >> 10), 0xDC00 + (code & 0x3FF))
        elif code < 32 or (code > 126 and ascii_only):
            letter = "\\u%04x" % code
        parts.append(letter)
    return '"' + "".join(parts) + '"'


def _plain(value):
    """Return the JSON text for None, a boolean or a number, or None for any other value."""
    if value is None:
        return "null"
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, float) and value - value != 0:
        if value != value:
            return "NaN"
        return "Infinity" if value > 0 else "-Infinity"
    return repr(value) if isinstance(value, (int, float)) else None


def dumps(
    obj, *, skipkeys=False, ensure_ascii=True, indent=None, separators=None, default=None, sort_keys=False
):
    comma, colon = separators or (", " if indent is None else ",", ": ")
    step = " " * indent if isinstance(indent, int) else indent

    def written(value, line):
        if isinstance(value, str):
            return _text(value, ensure_ascii)
        plain = _plain(value)
        if plain is not None:
            return plain
        inner = "" if step is None else line + step
        if isinstance(value, dict):
            parts, ends = [], "{}"
            for key, item in sorted(value.items()) if sort_keys else value.items():
                name = key if isinstance(key, str) else _plain(key)
                if name is not None:
                    parts.append(_text(name, ensure_ascii) + colon + written(item, inner))
                elif not skipkeys:
                    kind = type(key).__name__
                    raise TypeError(f"keys must be str, int, float, bool or None, not {kind}")
        elif isinstance(value, (list, tuple)):
            parts, ends = [written(item, inner) for item in value], "[]"
        elif default is None:
            raise TypeError(f"Object of type {type(value).__name__} is not JSON serializable")
        else:
            return written(default(value), line)
        if step is None or not parts:
            return ends[0] + comma.join(parts) + ends[1]
        return ends[0] + inner + (comma + inner).join(parts) + line + ends[1]

    return written(obj, "\n")


def loads(s):
    text = s if isinstance(s, str) else s.decode()
    value, at = _value(text, _blank(text, 0))
    at = _blank(text, at)
    if at != len(text):
        raise _wrong("Extra data", text, at)
    return value


def _blank(text, at):
    while text[at : at + 1] and text[at] in " \t\r\n":
        at += 1
    return at


def _value(text, at):
    first = text[at : at + 1]
    if first == '"':
        return _string(text, at + 1)
    if first and first in "[{":
        return _items(text, _blank(text, at + 1), "]" if first == "[" else "}")
    for word, value in _WORDS.items():
        if text[at : at + len(word)] == word:
            return value, at + len(word)
    first_digit = at + 1 if first == "-" else at
    end = _digits(text, first_digit)
    if end == first_digit:
        raise _wrong("Expecting value", text, at)
    whole = end
    if text[end : end + 1] == "." and _digits(text, end + 1) > end + 1:
        end = _digits(text, end + 1)
    if text[end : end + 1] in ("e", "E"):
        exponent = end + 2 if text[end + 1 : end + 2] in ("+", "-") else end + 1
        exponent_end = _digits(text, exponent)
        if exponent_end > exponent:
            end = exponent_end
    return (int if end == whole else float)(text[at:end]), end


def _digits(text, at):
    """Return the offset after a run of digits. A leading zero of the integer part ends the run, as JSON requires."""
    start = at
    while text[at : at + 1] and text[at] in "0123456789":
        at += 1
        if at == start + 1 and text[start] == "0" and (start == 0 or text[start - 1] not in ".eE+-0123456789"):
            break
    return at


def _items(text, at, end):
    """Parse the items of an array or an object, up to the bracket ``closing``."""
    found = [] if end == "]" else {}
    is_first = True
    while text[at : at + 1] != end or not is_first:
        if not is_first:
            if text[at : at + 1] == end:
                break
            if text[at : at + 1] != ",":
                raise _wrong("Expecting ',' delimiter", text, at)
            at = _blank(text, at + 1)
        is_first = False
        if end == "]":
            value, at = _value(text, at)
            found.append(value)
        else:
            if text[at : at + 1] != '"':
                raise _wrong("Expecting property name enclosed in double quotes", text, at)
            key, at = _string(text, at + 1)
            at = _blank(text, at)
            if text[at : at + 1] != ":":
                raise _wrong("Expecting ':' delimiter", text, at)
            found[key], at = _value(text, _blank(text, at + 1))
        at = _blank(text, at)
    return found, at + 1


def _string(text, at):
    """Parse a string whose opening quote is just before ``offset``."""
    parts, start = [], at - 1
    while text[at : at + 1] != '"':
        letter = text[at : at + 1]
        if not letter:
            raise _wrong("Unterminated string starting at", text, start)
        if letter < " ":
            raise _wrong("Invalid control character at", text, at)
        if letter == "\\":
            at += 1
            letter = text[at : at + 1]
            if letter == "u":
                code, at = int(text[at + 1 : at + 5], 16), at + 4
                if 0xD800 <= code < 0xDC00 and text[at + 1 : at + 3] == "\\u":
                    code, at = 0x10000 + ((code & 0x3FF) << 10) + (int(text[at + 3 : at + 7], 16) & 0x3FF), at + 6
                letter = chr(code)
            elif letter not in _LONG:
                raise _wrong("Invalid \\escape", text, at - 1)
            else:
                letter = _LONG[letter]
        parts.append(letter)
        at += 1
    return "".join(parts), at + 1
