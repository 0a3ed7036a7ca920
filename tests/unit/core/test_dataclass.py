"""Tests that our ``dataclass`` decorator behaves like the one in the standard library."""

from __future__ import annotations

import copy
import dataclasses
import inspect
import pickle

import pytest

from agentworld_core.dataclass import dataclass

OPTIONS = [
    {"frozen": True},
    {"frozen": True, "kw_only": True},
    {"frozen": True, "slots": True},
    {"frozen": True, "eq": False},
    {"frozen": False},
]


def make_class(decorator, options):
    """Return a decorated class with a default, a factory, an uncompared field and a post-init check."""

    class Fish:
        """A sample class."""

        name: str
        weight: int = 1
        tags: list[str] = dataclasses.field(default_factory=list)
        caught: str = dataclasses.field(default="", compare=False, repr=False)
        self: str = dataclasses.field(default="", kw_only=True)
        bites: int = dataclasses.field(default=3, init=False)
        scars: tuple[str, ...] = dataclasses.field(default_factory=tuple, init=False)

        def __post_init__(self):
            if self.weight < 0:
                raise ValueError("weight")

    return decorator(**options)(Fish)


@pytest.mark.parametrize("options", OPTIONS, ids=str)
def test_behavior_matches_the_standard_library(options):
    def seen(decorator):
        cls = make_class(decorator, options)
        one = cls(name="perch", weight=2, caught="today")
        with pytest.raises(ValueError, match="weight"):
            cls(name="perch", weight=-1)
        return [
            str(inspect.signature(cls)),
            one.tags is cls(name="perch").tags,
            repr(one),
            one == cls(name="perch", weight=2),
            one != cls(name="perch", weight=3),
            one == "perch",
            dataclasses.asdict(dataclasses.replace(one, weight=4)),
            cls.__match_args__,
            hasattr(one, "__dict__"),
            cls.__dataclass_params__.frozen,
        ]

    assert seen(dataclass) == seen(dataclasses.dataclass)


@pytest.mark.parametrize("kw_only", [False, True])
def test_constructor_of_a_slots_class_matches_the_standard_library(kw_only):
    def seen(decorator):
        @decorator(frozen=True, slots=True, kw_only=kw_only)
        class Fish:
            name: str
            weight: int = 1

        with pytest.raises(TypeError) as missing:
            Fish()
        with pytest.raises(TypeError) as unknown:
            Fish(name="perch", length=2)
        return str(inspect.signature(Fish)), repr(Fish(name="perch")), str(missing.value), str(unknown.value)

    assert seen(dataclass) == seen(dataclasses.dataclass)


def test_hash_uses_only_compared_fields():
    fish = make_class(dataclass, {"frozen": True})
    first = fish(name="perch", tags=(), caught="today")
    assert {first, fish(name="perch", tags=(), caught="yesterday")} == {first}
    with pytest.raises(TypeError):
        hash(fish(name="perch"))  # the default tags are a list, which is not hashable


@pytest.mark.parametrize("slots", [False, True])
def test_frozen_instance_rejects_assignment_and_deletion(slots):
    one = make_class(dataclass, {"frozen": True, "slots": slots})(name="perch")
    with pytest.raises(dataclasses.FrozenInstanceError, match="weight"):
        one.weight = 3
    with pytest.raises(dataclasses.FrozenInstanceError, match="weight"):
        del one.weight


def test_methods_defined_by_the_class_are_preserved():
    @dataclass(frozen=True)
    class Own:
        number: int

        def __repr__(self):
            return "own"

        def __eq__(self, other):
            return True

        def __hash__(self):
            return 7

    assert repr(Own(1)) == "own"
    assert Own(1) == Own(2)
    assert hash(Own(1)) == 7


@dataclass(frozen=True, slots=True)
class Packed:
    """A module-level class, so that pickle can find it by name."""

    name: str
    weight: int = 1


def test_instance_can_be_copied_and_pickled():
    one = Packed("perch", 2)
    assert copy.deepcopy(one) == one
    assert pickle.loads(pickle.dumps(one)) == one


def test_standard_dataclass_can_inherit_from_ours():
    @dataclasses.dataclass(frozen=True)
    class Large(Packed):
        length: int = 5

    assert Large("pike") == Large("pike", 1, 5)


def test_subclasses_inherit_fields():
    @dataclass(frozen=True, kw_only=True)
    class First:
        name: str

    @dataclass(frozen=True, kw_only=True)
    class Second(First):
        weight: int

    class Plain(First):
        pass

    assert repr(Second(name="perch", weight=1)).endswith("Second(name='perch', weight=1)")
    assert Plain(name="perch").name == "perch"
