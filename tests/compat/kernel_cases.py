"""Feed seeded inputs to the codec, the tree and the state reader, and describe each result or error.

This runs with the current code and with that of an earlier release, so it may use only names that both have. As a
program, it reads lines with a seed, and answers each with a line of JSON.
"""

from __future__ import annotations

import dataclasses
import enum
import json
import random
import sys
from collections import OrderedDict
from collections.abc import Callable, Iterator
from typing import Any

from agentworld_core import codec, messages
from agentworld_core.codec import decode, encode, encode_nested, encode_value
from agentworld_core.errors import AgentWorldError
from agentworld_core.hashing import content_id
from agentworld_core.world.modules.state_reader import READABLE, StateReader
from agentworld_core.world.modules.state_records import RowRecord
from agentworld_core.world.state import NearRecord, StateDraft
from agentworld_core.world.tree import MAX_KEY_BYTES, Tree
from tests.unit.fuzz.mutate import mutated, mutated_tree

decode_sorted = getattr(codec, "decode_sorted", codec.decode_value)
"""The release has only one decoder, which accepts only sorted maps."""

_SUBCLASSES = [type("Special", (type(plain),), {})(plain) for plain in (b"a", 1.5, "a", [1], (1,), {"b": 1, "a": 2})]
_USUAL = [None, True, 0, 23, 24, -25, 2**64 - 1, -(2**63), 1.5, 0.0, -0.0, "", "a", "é", b"", b"\xd8\x2a"]
_UNUSUAL = [2**64, -(2**63) - 1, float("nan"), float("inf"), "\ud800", bytearray(1), {1}, {1: 1}, {"\ud800": 1, "a": 1}]
_UNUSUAL += [*_SUBCLASSES, enum.IntEnum("Number", "ONE")(1), OrderedDict(b=1, a=2)]
_KEYS = ["", "a", "b", "Z", "ab", "é", "10", "9", "😀", "ключ", "a" * 24]
_NAMES = ["a", "b", "ab", "é", *map(str, range(12))]


def describe(call: Callable[..., Any], *arguments: Any) -> str:
    try:
        return ascii(call(*arguments))
    except AgentWorldError as error:
        return f"{type(error).__name__}: {error}"


def random_value(rng: random.Random, depth: int = 3) -> Any:
    kind = rng.choice([list, tuple, dict, dict, None]) if depth else None
    if kind is None:
        return rng.choice(_UNUSUAL if rng.random() < 0.03 else _USUAL)
    items = {key: random_value(rng, depth - 1) for key in rng.sample(_KEYS, rng.randrange(4))}
    return items if kind is dict else kind(items.values())


def run_codec(rng: random.Random) -> Iterator[str]:
    action = messages.ActionEnvelope("w", "a" * 64, "ada", "a.b", b"\xa0", "b" * 64, 1, 2, bytes(64), bytes(32))
    for _ in range(300):
        value = random_value(rng)
        for _ in range(rng.choice([0, 0, 0, 13, 14, 15, 16, 30])):
            value = rng.choice([[value], {"a": value}])
        yield describe(encode_nested, value)
        yield describe(encode_value, value)
        event = messages.WorldEvent(1, 2, "", "a.b", value)
        sample = rng.choice([event, messages.EventSegment((event, event)), action, messages.Actions((action, action))])
        name = rng.choice(dataclasses.fields(sample)).name
        yield describe(encode, dataclasses.replace(sample, **{name: mutated_tree(rng, getattr(sample, name))}))
        try:
            value_data, message_data = encode_value(value), encode(sample)
        except AgentWorldError:
            continue
        for data in (value_data, mutated(rng, [value_data]), mutated(rng, [value_data])):
            yield describe(decode_sorted, data)
        for data in (message_data, mutated(rng, [message_data]), mutated(rng, [message_data])):
            yield describe(decode, type(sample), data)


def random_key(rng: random.Random) -> bytes:
    """Return a key that often is a prefix of others, or differs from them only in one half-byte."""
    prefix = rng.choice([b"", b"a", b"row/town/", b"a" * (MAX_KEY_BYTES - 5)])
    return prefix + bytes(rng.choices(b"\x00\x61\x62\x71\xff", k=rng.randint(1, 5)))


def random_changes(rng: random.Random, keys: list[bytes]) -> dict[bytes, bytes | None]:
    """Return insertions, updates and deletions. Sometimes a whole range is deleted, so that inner nodes fold."""
    sizes = [0, 10, 10, 100, 900, 2_040, 4_080, 5_000]
    changes = {random_key(rng): rng.randbytes(rng.choice(sizes)) for _ in range(rng.choice([0, 1, 3, 30]))}
    start = rng.randint(0, len(keys))
    for key in keys[start : start + rng.choice([0, 1, 3, 100])]:
        changes[key] = rng.choice([None, None, None, None, b"same"])
    return changes


def run_tree(rng: random.Random) -> Iterator[str]:
    tree = Tree.empty()
    for _ in range(40):
        keys, before = [key for key, _ in tree.items()], tree
        tree = tree.update(random_changes(rng, keys))
        yield ascii((tree.root, tree.weight, tree.count, tree is before))
        for _ in range(5):
            start, end = [rng.choice([*keys, b""]) if rng.random() < 0.5 else random_key(rng) for _ in range(2)]
            found = [tree.get(start), tree.prove(start), *tree.range(start, end), *tree.range(start, end, reverse=True)]
            yield content_id(ascii([*found, *tree.changes(before, after=start)]).encode())


def random_state_key(rng: random.Random) -> bytes:
    """Return a key of a readable or of a private kind, with the right number of names or not."""
    word = rng.choice([*READABLE, "row", "row", "row", "near", "nonce", "ro"])
    return "/".join([word, *rng.choices([*_NAMES, ""], k=rng.choice([0, 1, 1, 2, 2, 2, 3]))]).encode()


def run_reader(rng: random.Random) -> Iterator[str]:
    draft = StateDraft(Tree.of({random_state_key(rng): rng.randbytes(rng.choice([1, 20, 300])) for _ in range(600)}))
    reader = StateReader(draft)
    for _ in range(100):
        draft.mark()
        for _ in range(rng.choice([1, 1, 20])):
            draft.put(RowRecord(rng.randbytes(9)), *rng.choices(_NAMES, k=2))
            draft.put(NearRecord([1, rng.randrange(9)]), *rng.choices(_NAMES, k=2))
            draft.remove(RowRecord, *rng.choices(_NAMES, k=2))
        for _ in range(4):
            start, end = [random_state_key(rng) + rng.choice([b""] * 6 + [b"\xff", b"0", b"x" * 110]) for _ in range(2)]
            yield ascii((reader.read(start), reader.scan(start, end, rng.choice([0, 3, 40, 300, 1000]))))
            if rng.random() < 0.1:
                draft.undo()
    yield draft.tree().root


def run_cases(seed: int) -> list[str]:
    return [result for run in (run_codec, run_tree, run_reader) for result in run(random.Random(seed))]


if __name__ == "__main__":
    for line in sys.stdin:
        print(json.dumps(run_cases(int(line))), flush=True)
