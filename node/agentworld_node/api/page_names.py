"""Shorten the names in the web page's script, which keeps the page within three round trips of TCP's slow start.

A name is replaced everywhere in the script, without regard to scopes. That keeps the meaning unless the name is also
text, or a property that the browser or the gateway knows. The candidates are therefore only the names with several
words of declared functions, of constants in capitals, of private members and of modules. A candidate stays if it may
be a property or text.
"""

from __future__ import annotations

import re
from collections import Counter

_WORD = re.compile(r"[\w$]+")
_FUNCTION = re.compile(r"\bfunction\*? ?([a-z]+[A-Z]\w*)\(|\bconst ([a-z]+[A-Z]\w*)=(?:async )?\([^()]*\)=>")
_CONSTANT_DECLARATION = re.compile(r"\bconst ?(\[[A-Z_,]+\]|[A-Z]+_[A-Z_]+)=")
_PRIVATE_MEMBER = re.compile(r"\bthis\.#([a-z]+[A-Z]\w*)")
_MODULE_VARIABLE = re.compile(r"\$\w+_js\b")
_PROPERTY = re.compile(r"(?<!\.\.)\.(\w+)|[{,](\w+):")
_TEXT = re.compile(r'"(?:\\.|[^"\\\n])*"|`[^`\n]*`')
_PLACEHOLDER = re.compile(r"\$\{[^}]*\}")


def shorten_names(script: str) -> str:
    """Return a script, from which comments and spaces have been dropped, with shorter names."""
    candidates = {name for names in _FUNCTION.findall(script) for name in names if name}
    constants = _WORD.findall(" ".join(_CONSTANT_DECLARATION.findall(script)))
    candidates |= {name for name in constants if "_" in name}
    candidates |= {*_PRIVATE_MEMBER.findall(script), *_MODULE_VARIABLE.findall(script)}
    candidates -= {name for names in _PROPERTY.findall(script) for name in names}
    candidates -= set(_WORD.findall(_PLACEHOLDER.sub(" ", " ".join(_TEXT.findall(script)))))
    counts = Counter(word for word in _WORD.findall(script) if word in candidates)
    short_names = {name: f"_{number:x}" for number, (name, _) in enumerate(counts.most_common())}
    return _WORD.sub(lambda word: short_names.get(word[0], word[0]), script)
