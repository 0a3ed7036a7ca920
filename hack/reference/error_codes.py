"""Generate the tables of docs/reference/error-codes.md from the subclasses of ``AgentWorldError``."""

from __future__ import annotations

import importlib
import re
from collections.abc import Iterator

from agentworld_core.errors import RETRYABLE_WIRE_CODES, WIRE_CODES, AgentWorldError
from reference.markdown import summary, table
from wirespec.files import ROOT

# The modules whose errors a node can send to clients and peers. All other errors stay in the process that raises them.
_REMOTE_MODULES = (
    "agentworld_core.errors",
    "agentworld_core.ledger.errors",
    "agentworld_core.ledger.omissions",
    "agentworld_core.world.errors",
    "agentworld_node.network.interface",
    "agentworld_node.storage.errors",
)


def sections() -> dict[str, str]:
    """Return the Markdown of each generated section by section name."""
    remote_rows: list[tuple[object, ...]] = [
        ("`internal`", 500, "`ERR_NOT_AVAILABLE`", "Yes", "The node failed unexpectedly. Its log has the cause.")
    ]
    local_rows = []
    for code, error in _classes_by_code().items():
        if error.__module__ in _REMOTE_MODULES:
            retry = "Yes" if error.wire in RETRYABLE_WIRE_CODES else "No"
            remote_rows.append((f"`{code}`", error.http_status, f"`{error.wire}`", retry, summary(error.__doc__)))
        else:
            local_rows.append((f"`{code}`", summary(error.__doc__)))
    return {
        "node errors": table(("Code", "HTTP status", "Wire code", "Retry", "Meaning"), sorted(remote_rows)),
        "local errors": table(("Code", "Meaning"), sorted(local_rows)),
        "wire codes": (
            f"- Retry the same request later: {_code_list(RETRYABLE_WIRE_CODES)}.\n"
            f"- Do not retry: {_code_list(WIRE_CODES - RETRYABLE_WIRE_CODES)}.\n"
        ),
    }


def _code_list(codes: frozenset[str]) -> str:
    return ", ".join(f"`{code}`" for code in sorted(codes))


def _precedence(error: type[AgentWorldError]) -> tuple[bool, str, str]:
    return error.__module__.startswith("agentworld_cli."), error.__module__, error.__name__


def _classes_by_code() -> dict[str, type[AgentWorldError]]:
    """Return the class that defines each code. If several do, the CLI's class has the lowest precedence."""
    for source_directory in (ROOT / "node", ROOT / "operator"):
        for path in sorted(source_directory.rglob("*.py")):
            if re.search(r'^    code(: \S+)? = "', path.read_text(encoding="utf-8"), re.MULTILINE):
                importlib.import_module(".".join(path.relative_to(source_directory).with_suffix("").parts))
    defining = [error for error in _subclasses(AgentWorldError) if "code" in vars(error)]
    classes: dict[str, type[AgentWorldError]] = {}
    for error in sorted(defining, key=_precedence):
        if not error.__doc__:
            raise SystemExit(f"{error.__module__}.{error.__name__} needs a docstring that describes its code")
        classes.setdefault(error.code, error)
    return classes


def _subclasses(base: type[AgentWorldError]) -> Iterator[type[AgentWorldError]]:
    for subclass in base.__subclasses__():
        yield subclass
        yield from _subclasses(subclass)
