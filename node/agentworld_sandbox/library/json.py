"""Python's ``json.dumps`` and ``json.loads`` for rule scripts, with the same output as in CPython.

The parser is recursive descent. Each ``_parse`` function takes the text and an offset, and returns the value and the
offset after it.
"""

_ESCAPES = {'"': '\\"', "\\": "\\\\", "\n": "\\n", "\r": "\\r", "\t": "\\t", "\b": "\\b", "\f": "\\f"}
_UNESCAPES = {"n": "\n", "r": "\r", "t": "\t", "b": "\b", "f": "\f", "/": "/", "\\": "\\", '"': '"'}
_CONSTANTS = {
    "null": None, "true": True, "false": False,
    "NaN": float("nan"), "Infinity": float("inf"), "-Infinity": -float("inf"),
}  # fmt: skip


class JSONDecodeError(ValueError):
    def __init__(self, msg, doc, pos):
        line, column = doc.count("\n", 0, pos) + 1, pos - doc.rfind("\n", 0, pos)
        super().__init__(f"{msg}: line {line} column {column} (char {pos})")
        self.msg, self.doc, self.pos, self.lineno, self.colno = msg, doc, pos, line, column


def _encode_string(value, ascii_only):
    parts = []
    for letter in value:
        code = ord(letter)
        if letter in _ESCAPES:
            letter = _ESCAPES[letter]
        elif code > 0xFFFF and ascii_only:
            code -= 0x10000
            letter = "\\u%04x\\u%04x" % (0xD800 + (code >> 10), 0xDC00 + (code & 0x3FF))
        elif code < 32 or (code > 126 and ascii_only):
            letter = "\\u%04x" % code
        parts.append(letter)
    return '"' + "".join(parts) + '"'


def _encode_scalar(value):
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
    comma, colon = (", " if indent is None else ",", ": ") if separators is None else separators
    step = indent if indent is None or isinstance(indent, str) else " " * indent
    comma, colon = "" + comma, "" + colon

    def encode(value, newline):
        if isinstance(value, str):
            return _encode_string(value, ensure_ascii)
        scalar = _encode_scalar(value)
        if scalar is not None:
            return scalar
        inner = "" if step is None else newline + step
        if isinstance(value, dict):
            parts, brackets = [], "{}"
            for key, item in sorted(value.items()) if sort_keys else value.items():
                name = key if isinstance(key, str) else _encode_scalar(key)
                if name is not None:
                    parts.append(_encode_string(name, ensure_ascii) + colon + encode(item, inner))
                elif not skipkeys:
                    kind = type(key).__name__
                    raise TypeError(f"keys must be str, int, float, bool or None, not {kind}")
        elif isinstance(value, (list, tuple)):
            parts, brackets = [encode(item, inner) for item in value], "[]"
        elif default is None:
            raise TypeError(f"Object of type {type(value).__name__} is not JSON serializable")
        else:
            return encode(default(value), newline)
        if step is None or not parts:
            return brackets[0] + comma.join(parts) + brackets[1]
        return brackets[0] + inner + (comma + inner).join(parts) + newline + brackets[1]

    return encode(obj, "\n")


def loads(s):
    text = s if isinstance(s, str) else (b"" + s).decode().removeprefix("\ufeff")
    value, offset = _parse_value(text, _skip_whitespace(text, 0))
    offset = _skip_whitespace(text, offset)
    if offset != len(text):
        raise JSONDecodeError("Extra data", text, offset)
    return value


def _skip_whitespace(text, offset):
    while text[offset : offset + 1] and text[offset] in " \t\r\n":
        offset += 1
    return offset


def _parse_value(text, offset):
    first = text[offset : offset + 1]
    if first == '"':
        return _parse_string(text, offset + 1)
    if first and first in "[{":
        return _parse_container(text, _skip_whitespace(text, offset + 1), "]" if first == "[" else "}")
    for word, value in _CONSTANTS.items():
        if text[offset : offset + len(word)] == word:
            return value, offset + len(word)
    first_digit = offset + 1 if first == "-" else offset
    end = _skip_digits(text, first_digit)
    if end == first_digit:
        raise JSONDecodeError("Expecting value", text, offset)
    integer_end = end
    if text[end : end + 1] == "." and _skip_digits(text, end + 1) > end + 1:
        end = _skip_digits(text, end + 1)
    if text[end : end + 1] in ("e", "E"):
        exponent = end + 2 if text[end + 1 : end + 2] in ("+", "-") else end + 1
        exponent_end = _skip_digits(text, exponent)
        if exponent_end > exponent:
            end = exponent_end
    return (int if end == integer_end else float)(text[offset:end]), end


def _skip_digits(text, offset):
    """Return the offset after a run of digits. A leading zero of the integer part ends the run, as JSON requires."""
    start = offset
    while text[offset : offset + 1] and text[offset] in "0123456789":
        offset += 1
        if offset == start + 1 and text[start] == "0" and (start == 0 or text[start - 1] not in ".eE+-0123456789"):
            break
    return offset


def _parse_container(text, offset, closing):
    """Parse the items of an array or an object, up to the bracket ``closing``."""
    container = [] if closing == "]" else {}
    is_first = True
    while text[offset : offset + 1] != closing or not is_first:
        if not is_first:
            if text[offset : offset + 1] == closing:
                break
            if text[offset : offset + 1] != ",":
                raise JSONDecodeError("Expecting ',' delimiter", text, offset)
            offset = _skip_whitespace(text, offset + 1)
        is_first = False
        if closing == "]":
            value, offset = _parse_value(text, offset)
            container.append(value)
        else:
            if text[offset : offset + 1] != '"':
                raise JSONDecodeError("Expecting property name enclosed in double quotes", text, offset)
            key, offset = _parse_string(text, offset + 1)
            offset = _skip_whitespace(text, offset)
            if text[offset : offset + 1] != ":":
                raise JSONDecodeError("Expecting ':' delimiter", text, offset)
            container[key], offset = _parse_value(text, _skip_whitespace(text, offset + 1))
        offset = _skip_whitespace(text, offset)
    return container, offset + 1


def _parse_code(text, offset):
    """Return the number after the ``u`` of an escape."""
    digits = text[offset + 1 : offset + 5]
    if len(digits) < 4 or digits.strip("0123456789abcdefABCDEF"):
        raise JSONDecodeError("Invalid \\uXXXX escape", text, offset)
    return int(digits, 16)


def _parse_string(text, offset):
    """Parse a string whose opening quote is just before ``offset``."""
    parts, start = [], offset - 1
    while text[offset : offset + 1] != '"':
        letter = text[offset : offset + 1]
        if not letter:
            raise JSONDecodeError("Unterminated string starting at", text, start)
        if letter < " ":
            raise JSONDecodeError("Invalid control character at", text, offset)
        if letter == "\\":
            offset += 1
            letter = text[offset : offset + 1]
            if letter == "u":
                code, offset = _parse_code(text, offset), offset + 4
                if 0xD800 <= code < 0xDC00 and text[offset + 1 : offset + 3] == "\\u":
                    low_surrogate = _parse_code(text, offset + 2)
                    if 0xDC00 <= low_surrogate < 0xE000:
                        code, offset = 0x10000 + ((code & 0x3FF) << 10) + (low_surrogate & 0x3FF), offset + 6
                letter = chr(code)
            elif letter not in _UNESCAPES:
                raise JSONDecodeError("Invalid \\escape", text, offset - 1)
            else:
                letter = _UNESCAPES[letter]
        parts.append(letter)
        offset += 1
    return "".join(parts), offset + 1
