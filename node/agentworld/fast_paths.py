"""Put the fast paths of the Rust extension in front of functions that rules call in their inner loops.

The Python function defines the behavior. It still gets every unusual call, and all calls if the extension is missing.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any, TypeVar, cast

from agentworld_core import native

_Function = TypeVar("_Function", bound=Callable[..., Any])


def accelerate(name: str, *context: object) -> Callable[[_Function], _Function]:
    """Return a decorator that passes a function and ``context`` to ``accelerate_NAME`` of the extension."""

    def decorate(function: _Function) -> _Function:
        if native.library is None:
            return function
        # A built-in function has its signature, without annotations, at the start of its docstring.
        parameters = [one.replace(annotation=one.empty) for one in inspect.signature(function).parameters.values()]
        doc = f"{function.__name__}{inspect.Signature(parameters)}\n--\n\n{function.__doc__ or ''}"
        return cast("_Function", getattr(native.library, f"accelerate_{name}")((function, doc), *context))

    return decorate
