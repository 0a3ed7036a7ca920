"""The options that ``agentworld events`` and ``agentworld follow`` share."""

from __future__ import annotations

from typing import Annotated

import typer

from agentworld_cli.app import UnreadableOption
from agentworld_client.query.bounds import Bound, parse_bound
from agentworld_client.util.clock import unix_ms
from agentworld_core.errors import InvalidField

BOUND_NAMES = ("--from", "--to")

AgentFilter = Annotated[
    str | None, typer.Option("--agent", "-a", help="Select only events that this agent caused or that mention it.")
]
TableFilter = Annotated[
    str | None, typer.Option("--table", help="Select the changes of a module's table, given as TABLE or MODULE/TABLE.")
]
RowFilter = Annotated[
    str | None,
    typer.Option(
        "--row", help="Select the changes of one row, given as TABLE/KEY. End it with / for all keys that start so."
    ),
]


def parse_range(start: str | None, to: str | None) -> tuple[Bound | None, Bound | None]:
    """Parse ``--from`` and ``--to``. Raises InvalidField."""
    now_ms = unix_ms()
    try:
        first = parse_bound(start, field="--from", now_ms=now_ms)
        last = parse_bound(to, field="--to", now_ms=now_ms, is_end=True)
    except InvalidField as error:
        raise UnreadableOption(error.message, field=error.field, value=error.value, remedy=error.remedy) from None
    if isinstance(first, int) and isinstance(last, int) and last < first:
        raise InvalidField("must be HEAD, a time, or a height that is not before --from", field="--to", value=to)
    return first, last
