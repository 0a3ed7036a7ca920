"""Build-time checks of the event kinds that a script writes as a string, a constant or an f-string."""

from __future__ import annotations

import ast
import difflib
import warnings
from collections.abc import Iterable, Iterator, Mapping

from agentworld_core.ids import KIND_LENGTH, is_kind
from agentworld_core.world.agent_keys import AGENT_REKEY
from agentworld_core.world.events import EVENT_KINDS, is_unknown_kernel_event
from agentworld_core.world.modules.apply import AGENT_KEY_CHANGED
from agentworld_core.world.modules.output import is_kernel_kind
from agentworld_core.world.modules.parsing import kind_matches
from agentworld_core.world.modules.rule_schema import script_error
from agentworld_core.world.state import AGENT_KEYS
from agentworld_sandbox.script_calls import ScriptCall, find_calls

_KIND_SYNTAX = (
    f"use up to four dot-separated lower-case words and at most {KIND_LENGTH} characters, such as lake.fish_caught; "
    "each word starts with a letter, and the first word has no underscore"
)


class UnknownEventWarning(UserWarning):
    """A script has a rule for an event that the kernel does not have, such as ``agent.move``."""


def check_emits(name: str, tree: ast.Module) -> None:
    """Raise InvalidField for an ``emit`` whose kind is invalid or reserved, so that the call would always fail."""
    for call, kind in _find_kinds(tree, "emit"):
        argument = call.argument(0, "kind")
        shown = ast.unparse(argument) if isinstance(argument, ast.JoinedStr) else repr(kind)
        if not is_kind(kind):
            raise script_error(name, call.node.lineno, f"{shown} is not a valid event kind", _KIND_SYNTAX)
        if is_kernel_kind(kind):
            word = kind.partition(".")[0]
            problem = f"rules cannot emit {shown}, because kinds that start with {word} belong to the kernel"
            raise script_error(
                name, call.node.lineno, problem, "start the kind with another word, such as the script's name"
            )


def warn_of_own_events(trees: Mapping[str, ast.Module]) -> None:
    """Warn about each ``@on_event`` for a kind that the script emits. ``trees`` has its files by name.

    This is not an error, because other modules may emit the same kind, and the rule does receive those events.
    """
    emitted = [kind for tree in trees.values() for call, kind in _find_kinds(tree, "emit") if call.text(0, "kind")]
    for name, tree in trees.items():
        for call, pattern in _find_kinds(tree, "on_event"):
            if pattern == "*" or any(keyword.arg == "from_others" for keyword in call.node.keywords):
                continue
            own_kind = next((kind for kind in emitted if kind_matches(pattern, kind)), None)
            if own_kind is not None:
                message = (
                    f"@on_event({pattern!r}) will not fire for the {own_kind} events of this script, because a module "
                    "never receives its own events; call the function where the event is emitted, or add "
                    "from_others=True if the rule is for events of other modules"
                )
                warnings.warn_explicit(message, UserWarning, name, call.node.lineno)


def warn_of_impossible_kinds(trees: Mapping[str, ast.Module], decorator: str, patterns: Iterable[str]) -> None:
    """Warn about each pattern of ``@on`` or ``@on_event`` that no action or event can match.

    This is not an error, because version 0.1.0 built such scripts. ``trees`` has the script's files by name.
    """
    for pattern in patterns:
        category = UserWarning
        if not _is_valid_pattern(pattern):
            problem = f"this is not a valid kind; {_KIND_SYNTAX}"
        elif decorator == "on_event" and is_unknown_kernel_event(pattern):
            (similar,) = difflib.get_close_matches(pattern.removesuffix("*"), EVENT_KINDS, 1, cutoff=0)
            problem = f"the kernel has no such event; did you mean {similar}?"
            category = UnknownEventWarning
        elif decorator == "on" and pattern == AGENT_REKEY:
            problem = (
                f"from protocol version {AGENT_KEYS} on, rules do not see it; use @on_event({AGENT_KEY_CHANGED!r})"
            )
        else:
            continue
        places = (
            (name, call.node.lineno)
            for name, tree in trees.items()
            for call, kind in _find_kinds(tree, decorator)
            if kind == pattern
        )
        name, line = next(places, (next(iter(trees)), 1))  # a computed kind has no known line
        message = f"@{decorator}({pattern!r}) will never be called, because {problem}"
        warnings.warn_explicit(message, category, name, line)


def _is_valid_pattern(pattern: str) -> bool:
    """Return whether a pattern is a valid kind, or the beginning of one followed by ``*``."""
    prefix = pattern.removesuffix("*")
    return is_kind(prefix) or (prefix != pattern and is_kind(prefix + "x"))


def _find_kinds(tree: ast.Module, function: str) -> Iterator[tuple[ScriptCall, str]]:
    """Yield each call of a rule API function such as ``emit``, with the action or event kind that it passes.

    A call is skipped if the name may refer to another function, or if the kind is only known at run time.

    In an f-string, each placeholder is replaced by a letter, so ``f"lake.{name}"`` gives ``lake.x``. This requires a
    literal first word. A placeholder in that word could contain a dot, which changes the characters that may follow it.
    """
    for call in find_calls(tree, function):
        argument, kind = call.argument(0, "kind"), call.text(0, "kind")
        if isinstance(argument, ast.JoinedStr) and argument.values:
            parts = [str(part.value) if isinstance(part, ast.Constant) else "x" for part in argument.values]
            kind = "".join(parts) if "." in parts[0] else None
        if call.is_certain and kind is not None:
            yield call, kind
