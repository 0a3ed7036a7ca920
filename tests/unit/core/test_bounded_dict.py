"""A bounded dict evicts its oldest entries."""

import copy
import pickle

import pytest

from agentworld_core.bounded_dict import BoundedDict


def filled(keys: str, *, max_size: int = 3) -> BoundedDict[str, int]:
    table: BoundedDict[str, int] = BoundedDict(max_size=max_size)
    for position, key in enumerate(keys):
        table[key] = position
    return table


def test_oldest_entries_are_evicted():
    assert list(filled("abcde").items()) == [("c", 2), ("d", 3), ("e", 4)]


def test_reading_or_overwriting_does_not_renew_an_entry():
    table = filled("abca")
    assert table["a"] == 3
    table["d"] = 4
    assert list(table) == ["b", "c", "d"]


def test_move_to_end_renews_an_entry():
    table = filled("abc")
    table.move_to_end("a")
    table["d"] = 3
    assert list(table) == ["c", "a", "d"]


def test_removing_an_entry_makes_room():
    table = filled("abc")
    table.pop("b")
    table["d"] = 3
    assert list(table) == ["a", "c", "d"]


def test_inherited_methods_respect_the_limit():
    table = filled("abc")
    table.update(d=3)
    table.setdefault("e", 4)
    table |= {"f": 5}
    assert list(table) == ["d", "e", "f"]


def test_set_all_evicts_only_after_the_last_item():
    table = filled("abc")
    table.set_all([("d", 3), ("a", 4)])
    assert list(table) == ["b", "c", "d"]


@pytest.mark.parametrize(
    "duplicate_of", [BoundedDict.copy, copy.copy, copy.deepcopy, lambda table: pickle.loads(pickle.dumps(table))]
)
def test_copies_keep_the_order_and_the_limit(duplicate_of):
    table = filled("abc")
    duplicate = duplicate_of(table)
    duplicate["d"] = 3
    assert (list(table), list(duplicate)) == (["a", "b", "c"], ["b", "c", "d"])
