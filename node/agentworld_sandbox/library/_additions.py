"""Built-ins and methods that MicroPython lacks, and the helpers that agentworld_sandbox.rewrites generates calls to.

This directory is the standard library of rule scripts. Its files run only in MicroPython and are compiled into rule
modules, so any change to their code changes the hash of newly built modules. Docstrings and comments are stripped
first. The parameter names of public functions are part of the API, because scripts can pass them as keywords.
"""

import builtins

from _unicode_digits import is_decimal, is_digit, is_numeric, to_ascii
from _expressions import early_format, early_repr, early_str, integer, rest


class _Star:
    """Marks a starred item of a list, tuple or set: the dialect rewrites ``*items`` to a call of this class."""
    def __init__(self, items):
        self.items = list(items)  # a later operand may change them


class _Text:
    """The text that a field of an f-string had before the later fields were evaluated."""
    def __init__(self, text):
        self.text = text

    def __repr__(self):
        return self.text


def _spread(items):
    """Return a list, tuple or set with each ``_Star`` replaced by its items."""
    result = []
    for item in items:
        if isinstance(item, _Star):
            result.extend(item.items)
        else:
            result.append(item)
    return type(items)(result)


# agentworld_core.world.modules.generated_names has the table of these names.
builtins._agentworld_Star, builtins._agentworld_spread = _Star, _spread
builtins._agentworld_Rest, builtins._agentworld_merge = rest, lambda merged: merged
builtins._agentworld_f, builtins._agentworld_s, builtins._agentworld_r = early_format, early_str, early_repr
builtins._agentworld_object = object


_LONG_CAPITALS = {
    "\u0149": "\u02bcN", "\u0390": "\u0399\u0308\u0301", "\u03b0": "\u03a5\u0308\u0301", "\u1fd2": "\u0399\u0308\u0300",
    **dict(zip("\ufb00\ufb01\ufb02\ufb03\ufb04\ufb05\ufb06", "FF FI FL FFI FFL ST ST".split())),
}  # fmt: skip


def _upper(text):
    """Implement ``upper`` for a text with a letter that becomes several."""
    return "".join([_LONG_CAPITALS.get(letter, letter) for letter in text]).upper()


def _lower_letter(letters, index):
    """Return a letter in lower case. A Greek sigma has another form at the end of a word."""
    if letters[index] == "\u03a3":
        is_last = _has_case(reversed(letters[:index])) and not _has_case(letters[index + 1 :])
        return "\u03c2" if is_last else "\u03c3"
    return "i\u0307" if letters[index] == "\u0130" else letters[index].lower()


def _is_cased(letter):
    return letter.isupper() or letter.islower() or letter in _LONG_CAPITALS or letter == "\u00df"


def _has_case(letters):
    """Return whether the first letter has a case, apart from accents and the marks within words."""
    for letter in letters:
        if letter not in "'.:^`\u2019" and not "\u0300" <= letter < "\u0370":
            return _is_cased(letter)
    return False


def _change_case(text, is_lowered, capital):
    """Return a text in which each letter is in lower case if ``is_lowered(letters, index)``, or else ``capital``."""
    letters = list(text)
    pairs = enumerate(letters)
    return "".join([_lower_letter(letters, at) if is_lowered(letters, at) else capital(letter) for at, letter in pairs])


def _initial(letter):
    upper = letter.upper()  # the German sharp s becomes two letters
    return upper if letter == "\u0149" else upper[:1] + upper[1:].lower()


def _title(text):
    def is_within_word(letters, at):
        return at and _is_cased(letters[at - 1])

    return _change_case(text, is_within_word, _initial)


def _casefold(text):
    # The dotless i is its own folded form, although its capital is I.
    return "\u0131".join([part.lower().upper().lower().replace("\u03c2", "\u03c3") for part in text.split("\u0131")])


def _consists_of(text, test):
    return bool(text) and all(map(test, text))


def _is_identifier(text):
    is_word = _consists_of(text, lambda letter: letter.isalpha() or letter == "_" or is_decimal(letter))
    return is_word and not is_decimal(text[0])


def _zfill(text, width):
    sign = text[:1] if text[:1] in ("+", "-") else ""
    return sign + _padding(text, width, "0") + text[len(sign) :]


def _padding(text, width, fill):
    return chr(ord("" + fill)) * (integer(width) - len(text))  # ord() rejects all but one character


def _center(text, width, fill=" "):
    padding = _padding(text, width, fill)
    # With odd padding, the extra character goes to the left only if the width is odd too, as in CPython.
    left = len(padding) // 2 + (len(padding) & width & 1)
    return padding[:left] + text + padding[left:]


def _expandtabs(text, tabsize=8):
    parts, column, tabsize = [], 0, integer(tabsize)
    for letter in text:
        if letter == "\t":
            letter = " " * (tabsize - column % tabsize if tabsize > 0 else 0)
        parts.append(letter)
        column = 0 if letter in ("\n", "\r") else column + len(letter)
    return "".join(parts)


def _rsplit(text, sep=None, maxsplit=-1):
    parts = text[::-1].split(sep if sep is None else (text[:0] + sep)[::-1], maxsplit)
    return [part[::-1] for part in reversed(parts)]


def _maketrans(first, second=None, removed=""):
    if second is None:
        if type(first) is not dict or removed != "":
            raise TypeError("the only argument of maketrans must be a dict")
        return {key if isinstance(key, int) else ord("" + key): value for key, value in first.items()}
    first, second, removed = "" + first, "" + second, "" + removed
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
            parts.append("" + replacement)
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


def _check_order(byteorder):
    if "" + byteorder not in ("big", "little"):
        raise ValueError("byteorder must be either 'little' or 'big'")
    return byteorder


def _to_bytes(number, length=1, byteorder="big", *, signed=False):
    if integer(length) < 0:
        raise ValueError("length argument must be non-negative")
    byteorder, size = _check_order(byteorder), 1 << 8 * length
    if not (-size <= 2 * number < size if signed else number >= 0):
        raise OverflowError("the integer does not fit")
    return int(number % size if signed else number)._to_bytes(length, byteorder)


def _from_bytes(cls, bytes, byteorder="big", *, signed=False):
    byteorder, data = _check_order(byteorder), _as_bytes(bytes)
    number = int._from_bytes(data, byteorder)
    return cls(number - (number >> 8 * len(data) - 1 << 8 * len(data)) if signed and data else number)


def _power(base, exponent, modulus):
    """Implement ``pow`` with a modulus for a base or an exponent that is not positive."""
    base, size = base % modulus, abs(modulus)
    if exponent < 0:  # the extended Euclidean algorithm finds the inverse
        remainder, next_remainder, base, factor = base % size, size, 1, 0
        while next_remainder:
            quotient = remainder // next_remainder
            remainder, next_remainder = next_remainder, remainder - quotient * next_remainder
            base, factor = factor, base - quotient * factor
        if remainder != 1:
            raise ValueError("base is not invertible for the given modulus")
    base %= size
    return (pow(base, abs(exponent), size) if base and exponent else int(not exponent)) % modulus


def _as_bytes(items):
    """Return an iterable of numbers as bytes. ``bytes(items)`` would also take a size."""
    return items if type(items) is bytes else bytes(items if isinstance(items, str) else iter(items))


def _create_bytes(source, *options, **named):
    return bytes(source) if not options and not named else ("" + source).encode(*_needs_encoding(*options, **named))


def _needs_encoding(encoding, errors="strict"):
    return encoding, errors


def _create_str(object="", *options, **named):
    return (b"" + object).decode(*options, **named) if options or named else str(object)


def _hex(data, sep, bytes_per_sep=1):
    size, digits = 2 * integer(bytes_per_sep), data.hex()
    sep = sep if isinstance(sep, str) or len(sep) != 1 else (b"" + sep).decode("latin-1")
    if len(sep) != 1 or not sep.isascii():
        raise ValueError("sep must be one ASCII character")
    starts = range(0, len(digits), -size) if size < 0 else range(-(-len(digits) % (size or 1)), len(digits), size or 1)
    return sep.join([digits[max(start, 0) : start + abs(size)] for start in starts]) if size else digits


def _as_letters(value):
    """Return bytes as a text in which only ASCII has letters. Other arguments of a method of bytes are numbers."""
    if isinstance(value, int):
        return value
    return "".join([chr(byte if byte < 128 else byte + 0xE000) for byte in b"" + value])


def _through_text(name):
    def method(data, *args, **named):
        result = getattr(_as_letters(data), name)(*map(_as_letters, args), **named)
        return type(data)([ord(letter) & 255 for letter in result]) if isinstance(result, str) else result

    return method


def _through_list(name):
    def method(data, *args):
        items = list(data)
        result = getattr(items, name)(*args[:-1], *(bytes(args[-1:]) if name in ("insert", "remove") else args[-1:]))
        data[:] = bytes(items)
        return result

    return method


def _edit_bytearray(data, index, *values):
    """Assign to a slice, or delete a slice or an item."""
    items = list(data)
    if values and (values := _as_bytes(values[0])):
        items[index] = values
    else:
        del items[index]
    data[:] = bytes(items)


def _translate_bytes(data, table, delete=b""):
    table, delete = range(256) if table is None else b"" + table, b"" + delete
    if len(table) != 256:
        raise ValueError("translation table must be 256 characters long")
    return type(data)([table[byte] for byte in data if byte not in delete])


def _maketrans_bytes(first, second):
    table = dict(zip(b"" + first, b"" + second, strict=True))
    return bytes([table.get(byte, byte) for byte in range(256)])


def _check_slots(bases, namespace):
    names = namespace["__slots__"]
    names = namespace["__slots__"] = names if isinstance(names, (str, tuple, list, dict, set)) else tuple(names)
    names = [names] if isinstance(names, str) else list(names)
    if names and any([issubclass(base, (int, bytes, tuple)) for base in bases]):
        raise TypeError("a subclass of int, bytes or tuple cannot have slots")
    is_inherited = any(["__module__" in base.__dict__ and "__slots__" not in base.__dict__ for base in bases])
    for name in ("__dict__", "__weakref__"):
        if names.count(name) > (0 if is_inherited else 1):
            raise TypeError(f"the class already has the slot {name}")
    for name in names:
        if not ("" + name).isidentifier():
            raise TypeError("__slots__ must be identifiers")
        if name in namespace and name[:2] != "__":
            raise ValueError(f"{name!r} in __slots__ conflicts with class variable")


def _complex_power(base, exponent):
    """Implement ``**`` for a small whole exponent by squaring, which is exact where the angle would be rounded."""
    result = complex(1)
    for bit in reversed(bin(int(abs(exponent)))[2:]):
        result, base = result * base if bit == "1" else result, base * base
    return 1 / result if exponent.real < 0 else result


def _read_pairs(mapping):
    if getattr(type(mapping), "__module__", "") == "agentworld":  # a table reads its rows together, for less fuel
        return mapping.items()
    return [(key, mapping[key]) for key in mapping.keys()]


def _fromkeys(cls, keys, value=None):
    result = cls()
    for key in keys:
        result[key] = value
    return result


def _iterate_calls(function, sentinel):
    while (value := function()) != sentinel:
        yield value


def _index_in_range(numbers, number):
    if isinstance(number, int) and number in numbers:
        return (number - numbers.start) // numbers.step
    return list(numbers).index(number)


_NUMBER_METHODS = {
    "conjugate": lambda number: +number,
    "imag": (lambda number: type(+number)(),),
    "real": (lambda number: +number,),
}
_BYTES_METHODS = {"maketrans": staticmethod(_maketrans_bytes), "rsplit": _rsplit, "translate": _translate_bytes}
for _name in (
    "capitalize center expandtabs isalnum isascii istitle ljust removeprefix removesuffix rjust swapcase title zfill"
).split():
    _BYTES_METHODS[_name] = _through_text(_name)

METHODS = {
    str: {
        "capitalize": lambda text: text and _initial(text[0]) + text.lower()[len(text[0].lower()) :],
        "casefold": _casefold,
        "center": _center,
        "expandtabs": _expandtabs,
        "isalnum": lambda text: _consists_of(text, lambda letter: letter.isalpha() or is_numeric(letter)),
        "isascii": lambda text: all([ord(letter) < 128 for letter in text]),
        "isdecimal": lambda text: _consists_of(text, is_decimal),
        "isidentifier": _is_identifier,
        "isnumeric": lambda text: _consists_of(text, is_numeric),
        "isprintable": lambda text: "\\" not in repr(text.replace("\\", "").replace("'", "")),
        "istitle": lambda text: text.lower() != text.upper() and text == _title(text),
        "ljust": lambda text, width, fill=" ": text + _padding(text, width, fill),
        "maketrans": staticmethod(_maketrans),
        "removeprefix": lambda text, prefix: text[len(prefix) :] if text.startswith("" + prefix) else text,
        "removesuffix": lambda text, suffix: text[: len(text) - len(suffix)] if text.endswith("" + suffix) else text,
        "rjust": lambda text, width, fill=" ": _padding(text, width, fill) + text,
        "rsplit": _rsplit,
        "swapcase": lambda text: _change_case(text, lambda letters, at: letters[at].isupper(), str.upper),
        "title": _title,
        "translate": _translate,
        "zfill": _zfill,
    },
    int: {
        "as_integer_ratio": lambda number: (+number, 1),
        "bit_count": lambda number: bin(number).count("1"),
        "bit_length": lambda number: len(bin(abs(number))) - 2 if number else 0,
        "denominator": (lambda number: 1,),
        "from_bytes": classmethod(_from_bytes),
        "is_integer": lambda number: True,
        "numerator": (lambda number: +number,),
        "to_bytes": _to_bytes,
        **_NUMBER_METHODS,
    },
    float: {
        "as_integer_ratio": _as_integer_ratio,
        "is_integer": lambda number: number - number == 0 and number == int(number),
        **_NUMBER_METHODS,
    },
    complex: {"conjugate": lambda number: complex(number.real, -number.imag)},
    bytes: _BYTES_METHODS,
    bytearray: {
        **_BYTES_METHODS,
        **{name: _through_list(name) for name in ("clear", "insert", "pop", "remove", "reverse")},
        "copy": lambda data: data[:],
    },
    range: {"count": lambda numbers, number: int(number in numbers), "index": _index_in_range},
    type({}.keys()): {"isdisjoint": lambda view, other: (view | ()).isdisjoint(other)},
    None: {
        "Text": _Text,
        "__slots__": _check_slots,
        "bytearray": _edit_bytearray,
        "bytes": _create_bytes,
        "complex": _complex_power,
        "fromkeys": _fromkeys,
        "hex": _hex,
        "isdigit": lambda text: _consists_of(text, is_digit),
        "items": _read_pairs,
        "iter": _iterate_calls,
        "lower": lambda text: _change_case(text, lambda letters, at: True, None),
        "number": to_ascii,
        "pow": _power,
        "str": _create_str,
        "upper": _upper,
    },
}
"""The methods that MicroPython lacks, by type. The interpreter looks here when an attribute is missing.

A function that is wrapped in a tuple is a property. Under None are the functions to which the interpreter leaves the
rare cases of its own functions.
"""

for _type in (list, tuple, str, bytes, range, set, frozenset, dict):  # as in sorted(indexes, key=prices.__getitem__)
    _methods = METHODS.setdefault(_type, {})
    _methods["__contains__"] = lambda items, item: item in items
    if _type not in (set, frozenset):
        _methods["__getitem__"] = lambda items, index: items[index]

builtins.format = lambda value, spec="": "{:{}}".format(value, "" + spec)
builtins.breakpoint = lambda *args, **named: None  # so that the archive of a native run can be replayed
builtins.PermissionError = builtins.TimeoutError = OSError
builtins.UnboundLocalError = NameError
