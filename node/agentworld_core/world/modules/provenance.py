"""Tell from the code of a Python module which release has built it, and from which source.

A module contains the interpreter of the release that built it, and its own source. Both facts can therefore be read
from the ledger: for builds of earlier releases, for modules of the genesis, and after the control plane has lost its
records. They only describe a module that governance has accepted, and prove nothing about it.
"""

from __future__ import annotations

import json
import re
from collections import deque
from collections.abc import Iterator

from agentworld_core.hashing import content_id
from agentworld_core.world.modules.description import may_name_recipients
from agentworld_core.world.modules.generated_names import SCRIPT_SETTING, STAR_IMPORT_GUARD, comparable_source
from agentworld_core.world.modules.manifest import FLOATS_EXPORT
from agentworld_core.world.modules.sandbox import DESCRIPTION, InvalidModule, custom_section, sections_of

UNKNOWN_RELEASE = "unknown"
"""Stands for a release that is newer than this one, or for a development version."""

_RELEASES = {
    "05d59f99c15d6a05": "0.2.0",
    "f09a2c290cc0cde5": "0.3.0",
    "48eb18223800613b": "0.4.0",
    "2102cb887d9018bf": "0.5.0",
    "702c7057adbf73f4": "0.6.0",
    "991bdf9e8d13d447": "0.7.0",
}
"""The first release with each interpreter, by its fingerprint.

The builds that report 0.1.0 have several interpreters.
"""
CURRENT_RELEASE = [*_RELEASES.values()][-1]
"""The release that new builds report."""

_FIXED_IN_0_3 = "refusals can reveal secret field names, and an overlong value uses up the fuel of a call"
_MISSING_FIXES = {"0.1.0": f"`chance` is predictable, {_FIXED_IN_0_3}", "0.2.0": _FIXED_IN_0_3}

_CODE_SECTION, _DATA_SECTION = 10, 11
_RULE_API_NAME = b"<agentworld>"
_IMPORT_STUBS = re.compile(rb"(?:\x03\x00\x00\x0b)*")
_STRING = re.compile(rb"[^\0]+")
_FILE_NAME = re.compile(rb"[^\n]{1,255}\.py")
_BLOCK_BYTES, _BLOCK_HEADER_BYTES = 16, 8


def release_of(code: bytes) -> str:
    """Return the release that has built a module from Python, or an empty string for other WebAssembly."""
    if _RULE_API_NAME not in code:
        return ""
    if release := _RELEASES.get(interpreter_fingerprint(code)):
        return release
    return UNKNOWN_RELEASE if FLOATS_EXPORT.encode() in code else "0.1.0"


def is_built_differently(code: bytes) -> bool:
    """Return whether a module was built from Python, and this release would build other code from its source."""
    release = release_of(code)
    if not release:
        return False
    return release != CURRENT_RELEASE or STAR_IMPORT_GUARD.search(code) is not None or has_unchecked_recipients(code)


def has_unchecked_recipients(code: bytes) -> bool:
    """Return whether a Python module may emit the field ``to``, and accepts any value for it.

    Releases up to 0.6.0 have built such modules. Every module that checks the field describes its private tables.
    """
    try:
        description = json.loads(custom_section(code, DESCRIPTION))
        return "private_rows" not in description and may_name_recipients(description)
    except InvalidModule, ValueError, KeyError:  # the earliest builds do not describe their events
        return True


def interpreter_fingerprint(code: bytes) -> str:
    """Return a hash of a module's functions, without the stubs that replace imports which its script does not need."""
    try:
        for section, body in sections_of(code):
            if section == _CODE_SECTION:
                body.number()
                return content_id(_IMPORT_STUBS.sub(b"", body.rest(), count=1))[:16]
    except InvalidModule:
        return ""
    return ""


def has_reserved_names(code: bytes) -> bool:
    """Return whether the names that the build has written into a module's source have the reserved prefix."""
    return release_of(code) not in ("0.1.0", "0.2.0", "0.3.0", "0.4.0", "0.5.0")


def describe_missing_fixes(release: str) -> str:
    """Return the vulnerabilities that remain in the modules of a release, or an empty string if none are known."""
    return _MISSING_FIXES.get(release, "")


def have_same_source(code: bytes, other: bytes) -> bool:
    """Return whether two modules were built from the same Python files and parameters, apart from comments."""
    try:
        files = _read_files(code)
        return bool(files) and files == _read_files(other)
    except InvalidModule:
        return False


def _read_files(code: bytes) -> dict[bytes, bytes]:
    """Return the user's files by name.

    The build allocates the import path, the name and the text of each file in a row: first for the script, then for the
    rule API, and then for the imports. The names of our own files are in angle brackets, and their texts are erased.
    """
    strings = list(_allocated_strings(code))
    if _RULE_API_NAME not in strings[4:]:
        return {}
    remaining = deque(strings[strings.index(_RULE_API_NAME, 4) - 4 :])
    files: dict[bytes, bytes] = {}
    while len(remaining) > 2 and _FILE_NAME.fullmatch(remaining[0]):
        path, name = remaining.popleft(), remaining.popleft()
        text = b"" if _FILE_NAME.fullmatch(remaining[0]) else remaining.popleft()
        if name.startswith(b"<"):
            continue
        if files and name != path:
            break
        # Release 0.3.0 has started to append a statement to some scripts.
        files[name] = comparable_source(text.partition(SCRIPT_SETTING)[0])
    return files


def _allocated_strings(code: bytes) -> Iterator[bytes]:
    """Yield the strings in a module's initial memory that begin where the content of an allocation would."""
    for section, body in sections_of(code):
        if section != _DATA_SECTION:
            continue
        for _ in range(body.number()):
            body.take(2)  # the kind of segment, and i32.const
            address = body.number()
            body.byte()  # end
            for match in _STRING.finditer(body.take(body.number())):
                if (address + match.start()) % _BLOCK_BYTES == _BLOCK_HEADER_BYTES:
                    yield match[0]
