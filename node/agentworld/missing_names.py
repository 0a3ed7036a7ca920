"""Explain ``from agentworld import NAME`` in CPython if the rule API has no such name."""

from __future__ import annotations

import opcode
import sys
from typing import NoReturn

from agentworld.values import alone


def reject_name(name: str) -> NoReturn:
    """Act as the ``__getattr__`` of ``agentworld``.

    An import statement discards the text of an AttributeError, so it gets an ImportError. Every other caller, such as
    ``hasattr`` or the import of a submodule, needs the AttributeError.
    """
    caller = sys._getframe().f_back  # noqa: SLF001
    is_import = caller is not None and caller.f_code.co_code[caller.f_lasti] == opcode.opmap["IMPORT_FROM"]
    if not is_import or f"agentworld.{name}" in sys.modules:  # a submodule that is still being imported
        raise AttributeError(f"module 'agentworld' has no attribute {name!r}")
    from agentworld_client.scripts.rule_names import suggest_name

    with alone:
        raise ImportError(f"agentworld has no {name}; {suggest_name(name)}", name="agentworld")
