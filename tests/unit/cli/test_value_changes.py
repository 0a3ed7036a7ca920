"""A change of a value is shown by its paths, and its two sides never look the same."""

import pytest

from agentworld_cli.value_changes import describe_change

pytestmark = pytest.mark.quick


LONG = list(range(100))


@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [
        ({"cash": 1, "debt": 2}, {"cash": 1}, "debt: 2 → (absent)"),
        ({}, {"debt": None}, "debt: (absent) → null"),
        ({"a": {"b": 1, "c": 2}}, {"a": {"b": True, "c": 2}}, 'a["b"]: 1 → true'),
        ({"at": [0, 0]}, {"at": [0, 1]}, "at: [0, 0] → [0, 1]"),
        ({"q": {"a": 1, "b": 2}}, {"q": {"b": 2, "a": 1}}, 'q (order of keys): ["a", "b"] → ["b", "a"]'),
        ({"b": 1, "a": 1}, {"b": 1, "c": 2, "a": 1}, "c: (absent) → 2"),
        ({"at": [[3, 4], [5]]}, {"at": [(3, 4), (5,)]}, "at: [[3, 4], [5]] → [(3, 4), (5,)]"),
        (tuple(LONG), (*LONG[:-1], 0), "[99]: 99 → 0"),
        (LONG, [*LONG[:-1], 0], "[99]: 99 → 0"),
        (LONG, [*LONG, 7], "[100:100]: [] → [7]"),
        (LONG, LONG[1:], "[0:1]: [0] → []"),
        ("x" * 99 + "a", "x" * 99 + "b", '…xxxxxxxxxxxxa" → …xxxxxxxxxxxxb"'),
    ],
)
def test_only_the_difference_is_shown(before, after, expected):
    assert list(describe_change("", before, after, limit=40)) == [expected]
