"""The names that make the rule API generic, as in ``Rows[Account]``.

The build erases them (see ``agentworld_sandbox.stripping``), so they change neither the hash nor the fuel of a module.
"""

from __future__ import annotations

from typing import Any, TypeVar
from typing import Generic as Generic  # noqa: PLC0414 - this exports the name
from typing import overload as overload  # noqa: PLC0414

Row = TypeVar("Row", default=Any)
Default = TypeVar("Default")
