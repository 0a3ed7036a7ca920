"""Separate calls for the rules of a module, so that one failing rule does not undo the others.

A module handles an event in one call, however many rules it has for it. If that call fails and the module's manifest
names the export ``reduce_rule``, the kernel asks this export for the list of the rules and then calls each rule alone.
Only a new instance can continue after a rule has run out of fuel or memory, so a module cannot do this by itself.

The export gets the input of ``reduce`` with ``rule`` added to ``ctx``. For an empty map it returns ``{"rules": [NAME,
...]}``. For ``{"index": N, "carry": C}`` it runs one rule and returns an ordinary output, which may have a ``carry``
for the next rule. Rules in Python carry the position in their sequence of random numbers: if each rule started again,
all would draw the same numbers, and a failure that depends on a draw would disappear when the rule is called alone.

The rules of an action are never isolated, because they accept or refuse it together.
"""

from __future__ import annotations

from agentworld_core.codec import decode_sorted
from agentworld_core.errors import InvalidField, MalformedEncoding
from agentworld_core.world.modules.manifest import ModuleManifest
from agentworld_core.world.modules.output import MAX_NOTES, ModuleFailed
from agentworld_core.world.modules.parsing import expect_list, expect_map, expect_text

RULE_ENTRY = "reduce_rule"
MAX_ISOLATED_RULES = 1024
# Half of a block's fuel. Without this limit, twenty endless beat rules would leave no fuel for any action.
ISOLATION_FUEL = 100_000_000
# These failures concern the block and not a rule, so further calls would fail in the same way.
BLOCK_LIMIT_CODES = ("call_rate_exceeded", "step_limit_exceeded")


def parse_rule_names(module: ModuleManifest, data: bytes) -> list[str]:
    """Return the names of the rules that a module has listed. Raises ModuleFailed if the list is invalid."""
    try:
        output = expect_map(decode_sorted(data, limit=module.limits.max_output_bytes), "output", required=("rules",))
        names = expect_list(output["rules"], "rules", maximum=MAX_ISOLATED_RULES)
        return [expect_text(name, "rules", maximum=MAX_NOTES) for name in names]
    except (InvalidField, MalformedEncoding) as error:
        raise ModuleFailed("invalid_output") from error


def with_rule_name(failure: ModuleFailed, name: str) -> ModuleFailed:
    """Return the failure with the rule's name in its message. A trap with a message already names the rule."""
    if failure.reason_code == "trap" and failure.message:
        return failure
    return ModuleFailed(failure.reason_code, f"{name}: {failure.message or failure.reason_code}", place=failure.place)
