"""The histories of the rules in consecutive ranges of a chain add up to that of the whole chain."""

import pytest

from agentworld_client.audit.rule_history import RuleHistory, RuleVersion
from agentworld_core.world.tree import Tree

pytestmark = pytest.mark.quick


def period(module_id, version, first, last=None):
    return RuleVersion(module_id=module_id, version=version, wasm_hash="", from_height=first, to_height=last)


def test_a_version_that_spans_ranges_is_listed_once():
    history = RuleHistory(Tree.empty(), 0, read_parameters=None)
    history.add_range([period("bank", "1", 2), period("shop", "1", 10)], after=0)
    history.add_range([period("bank", "1", 10), period("shop", "1", 10, 11), period("shop", "2", 11)], after=10)
    history.add_range([period("bank", "1", 20, 25), period("shop", "2", 20)], after=20)
    assert history.versions == [period("bank", "1", 2, 25), period("shop", "1", 10, 11), period("shop", "2", 11)]
