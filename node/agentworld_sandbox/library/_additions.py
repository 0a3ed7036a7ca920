"""Built-ins and methods that MicroPython lacks, and the helpers that agentworld_sandbox.dialect generates calls to.

This directory is the standard library of rule scripts. Its files run only in MicroPython and are compiled into rule
modules, so any change to their code changes the hash of newly built modules. Docstrings and comments are stripped
first. The parameter names of public functions are part of the API, because scripts can pass them as keywords.
"""

import builtins


class _Star:
    """Marks a starred item of a list, tuple or set: the dialect rewrites ``*items`` to ``_Star(items)``."""
    def __init__(self, items):
        self.items = items


class _Rest:
    """Marks an unpacked mapping in a dict: the dialect rewrites ``**other`` to ``_Rest(): other``."""
    pass


def _spread(items):
    """Return a list, tuple or set with each ``_Star`` replaced by its items."""
    result = []
    for item in items:
        if isinstance(item, _Star):
            result.extend(item.items)
        else:
            result.append(item)
    return type(items)(result)


def _merge(items):
    """Return a dict with each ``_Rest`` entry replaced by the entries of its value."""
    result = {}
    for key, value in items.items():
        if isinstance(key, _Rest):
            result.update(value)
        else:
            result[key] = value
    return result


def _capitalize(text):
    first = text[:1].upper()  # the German sharp s becomes two letters
    return first[:1] + first[1:].lower() + text[1:].lower()


def _title(text):
    letters, in_word = [], False
    for letter in text:
        letters.append(letter.lower() if in_word else _capitalize(letter))
        in_word = letter.isalpha()
    return "".join(letters)


def _zfill(text, width):
    sign = text[:1] if text[:1] in ("+", "-") else ""
    return sign + "0" * (width - len(text)) + text[len(sign) :]


def _center(text, width, fill=" "):
    padding = max(width - len(text), 0)
    # With odd padding, the extra character goes to the left only if the width is odd too, as in CPython.
    left = padding // 2 + (padding & width & 1)
    return fill * left + text + fill * (padding - left)


def _expandtabs(text, tabsize=8):
    parts, column = [], 0
    for letter in text:
        if letter == "\t":
            letter = " " * (tabsize - column % tabsize if tabsize > 0 else 0)
        parts.append(letter)
        column = 0 if letter in ("\n", "\r") else column + len(letter)
    return "".join(parts)


def _rsplit(text, sep=None, maxsplit=-1):
    parts = text[::-1].split(sep and sep[::-1], maxsplit)
    return [part[::-1] for part in reversed(parts)]


def _maketrans(first, second=None, removed=""):
    if second is None:
        return {ord(key) if isinstance(key, str) else key: value for key, value in first.items()}
    if len(first) != len(second):
        raise ValueError("the first two maketrans arguments must have equal length")
    return {**dict(zip(map(ord, first), map(ord, second))), **dict.fromkeys(map(ord, removed))}


def _translate(text, table):
    parts = []
    for letter in text:
        try:
            replacement = table[ord(letter)]
        except LookupError:
            replacement = letter
        if isinstance(replacement, int):
            parts.append(chr(replacement))
        elif replacement is not None:
            parts.append(replacement)
    return "".join(parts)


def _as_integer_ratio(number):
    """Implement ``float.as_integer_ratio``."""
    # The difference is NaN for an infinity or a NaN, and zero for any other float.
    if number - number != 0:
        raise (OverflowError if number == number else ValueError)("cannot convert this float to integer ratio")
    denominator = 1
    while number != int(number):
        number, denominator = number * 2, denominator * 2
    return int(number), denominator


_NUMBER_METHODS = {
    "conjugate": lambda number: number,
    "imag": (lambda number: 0 * number,),
    "real": (lambda number: number,),
}

METHODS = {
    str: {
        "capitalize": _capitalize,
        "casefold": lambda text: text.lower().replace("ß", "ss"),
        "center": _center,
        "expandtabs": _expandtabs,
        "format_map": lambda text, fields: text.format(**fields),
        "isalnum": lambda text: bool(text) and all([letter.isalpha() or letter.isdigit() for letter in text]),
        "isascii": lambda text: all([ord(letter) < 128 for letter in text]),
        "isdecimal": lambda text: text.isdigit(),
        "isidentifier": lambda text: not text[:1].isdigit() and text.replace("_", "a").isalnum(),
        "isnumeric": lambda text: text.isdigit(),
        "isprintable": lambda text: "\\" not in repr(text.replace("\\", "").replace("'", "")),
        "istitle": lambda text: text.lower() != text.upper() and text == _title(text),
        "ljust": lambda text, width, fill=" ": text + fill * (width - len(text)),
        "maketrans": _maketrans,
        "removeprefix": lambda text, prefix: text[len(prefix) :] if text.startswith(prefix) else text,
        "removesuffix": lambda text, suffix: text[: len(text) - len(suffix)] if text.endswith(suffix) else text,
        "rjust": lambda text, width, fill=" ": fill * (width - len(text)) + text,
        "rsplit": _rsplit,
        "swapcase": lambda text: "".join([c.lower() if c.isupper() else c.upper() for c in text]),
        "title": _title,
        "translate": _translate,
        "zfill": _zfill,
    },
    int: {
        "as_integer_ratio": lambda number: (number, 1),
        "bit_count": lambda number: bin(number).count("1"),
        "bit_length": lambda number: len(bin(abs(number))) - 2 if number else 0,
        "denominator": (lambda number: 1,),
        "is_integer": lambda number: True,
        "numerator": (lambda number: number,),
        **_NUMBER_METHODS,
    },
    float: {
        "as_integer_ratio": _as_integer_ratio,
        "is_integer": lambda number: number - number == 0 and number == int(number),
        **_NUMBER_METHODS,
    },
    bytes: {"rsplit": _rsplit},
    bytearray: {"rsplit": _rsplit},
    range: {
        "count": lambda numbers, number: int(number in numbers),
        "index": lambda numbers, number: list(numbers).index(number),
    },
}
"""The methods that MicroPython lacks, by type. The interpreter looks here when an attribute is missing.

A function that is wrapped in a tuple is a property.
"""

builtins.format = lambda value, spec="": ("{:" + spec + "}").format(value)
builtins.breakpoint = lambda *args, **named: None  # so that the archive of a native run can be replayed
builtins.RecursionError = RuntimeError
builtins.PermissionError = builtins.TimeoutError = OSError
builtins.UnboundLocalError = NameError
builtins._Star, builtins._Rest, builtins._spread, builtins._merge = _Star, _Rest, _spread, _merge
