"""Log every operand and key function of random expressions and statements.

An outcome has the result or the class of the exception, the log, and the containers that some operands change.
"""

from __future__ import annotations

import itertools
import random
import re
from collections.abc import Iterator

from tests.unit.sandbox.differential.engines import Case, Result, run_cases
from tests.unit.sandbox.random_expressions import KINDS, parse_grammar, random_expression

_HEAD = """
from dataclasses import asdict, dataclass, replace

@dataclass(order=True)
class Offer:
    agent: str
    price: int = 0

class Box:
    def __enter__(self):
        return note("enter", self)
    def __exit__(self, *error):
        note("exit", None)

log, hand, stock = [], [], {}

def note(label, value):
    log.append(label)
    return value

def key(value):
    return note(show(value), len(str(value)) % 3)

def gather(*values, **named):
    return [len(values), *values, *named.values()]

def outcome(index):
    log[:], hand[:] = [], [4, 7, 1, 9, 3, 8, 2]
    stock.clear()
    stock.update(a=1, b=2, c=3, d=4)
    try:
        result = show(CASES[index]())
    except Exception as error:
        result = name_error(error)
    return result + " | " + repr([log, hand, stock])
"""
_FORMS = {
    "int": """hand.pop() ~ hand.pop() ~ hand.pop(0) ~ stock.popitem()[1] ~ len(hand) ~ {list}[{int} % 2]
        min({list}, key=key, default={int}) ~ max({int}, {int}, key=key) ~ ({int} and {int} or {int})
        bisect.bisect({list}, {int}, key=key) ~ sum({list}, {int}) ~ (lambda a={int}, *, b={int}: a - b)()""",
    "bool": "{int} < {int} < {int} ~ {int} not in {list} ~ any({int} > x for x in {list})",
    "str": """f'{hand} {hand.pop()} {hand!r} {len(stock):{hand.pop()}}' ~ f'{stock!s:>9}{stock.popitem()}{stock}'
        '{} {}'.format(hand, {int})""",
    "list": """hand ~ hand ~ [*hand, {int}] ~ [{int}, *{list}, {int}, *{list}] ~ list((*{list}, {int}))
        sorted({*{list}, {int}}) ~ sorted({ {int}, {int}, {int} }) ~ {list}[{int} % 3:{int} % 9:{int} % 2 + 1]
        gather(*{list}, {int}) ~ gather({int}, *{list}, *{list}) ~ gather(*{list}, x={int}) ~ gather(x={int}, *{list})
        gather(**{dict}, x={int}) ~ gather({int}, x={int}, **{dict}) ~ sorted({list}, key=key)
        sorted({list}[:1], key=key, reverse={bool}) ~ heapq.nsmallest({int} % 3, {list}, key=key)
        heapq.nlargest({int} % 3, {list}, key=key) ~ [{int} for _ in {list}[:3] if {bool}]
        [{int} for _ in {list}[:2] for _ in {list}[:2]] ~ list(map(key, {list})) ~ list(filter(key, {list}))
        [k for k, _ in itertools.groupby(map(key, {list}), key)] ~ list(itertools.islice(map(key, {list}), 1, 3))
        list(itertools.islice(itertools.cycle(map(key, {list})), 2)) ~ list(itertools.takewhile(key, {list}))
        [({int} for _ in {list}), {int}][1:]""",
    "dict": """stock ~ {{str}: {int}, {str}: {int}} ~ {**{dict}, {str}: {int}, **{dict}}
        {'a': {int}, **{dict}, 'a': {int}} ~ {str({int}): {int} for _ in range(2)} ~ dict({dict}, x={int})""",
}
_STATEMENTS = (
    *(f"return {{{kind}}}" for kind in ("int", "bool", "str", "list", "list", "dict", "dict", "tuple")),
    "{list}[{int} % 2] = {int}",
    "{dict}[{str}] = {dict}[{str}] = {int}",
    "{list}[{int} % 2] += {int}",
    "{list}[{int} % 2:{int} % 4] = {list}",
    "{dict}[{str}], {list}[0] = {int}, {int}",
    "del {list}[{int} % 2], {list}[0]",
    "note('box', Box()).size = {int}",
    "assert {bool}, {str}",
    "for number in range({int} % 3, {int} % 5): {int}",
    "for {list}[0] in {list}[:2]: {int}",
    "with note('first', Box()), note('second', Box()): {int}",
    "@note('decorator', lambda function: function)\n    def inner(a={int}, *, b={int}): pass",
    "hand.sort(key=lambda value: key(len(hand)))",
)
_HAS_OTHER_DIGITS = re.compile(r"\*\* \S")
_GRAMMAR = {
    kind: [form for form in forms if not _HAS_OTHER_DIGITS.search(form)] + 2 * parse_grammar(_FORMS).get(kind, [])
    for kind, forms in KINDS.items()
} | {"statement": [*_STATEMENTS]}
_CASES_PER_BUILD = 150


def generate(seed: int, count: int) -> Iterator[Result]:
    """Yield the results of ``count`` cases."""
    rng, labels = random.Random(f"order/{seed}"), itertools.count()
    for start in range(0, count, _CASES_PER_BUILD):
        codes = [
            random_expression(rng, "statement", 2, _GRAMMAR, wrap=lambda operand: f"note({next(labels)}, {operand})")
            for _ in range(min(count - start, _CASES_PER_BUILD))
        ]
        functions = "".join(f"def case_{number}():\n    {code}\n" for number, code in enumerate(codes))
        table = ", ".join(f"case_{number}" for number in range(len(codes)))
        cases = [Case(code, [number]) for number, code in enumerate(codes)]
        yield from run_cases(f"{_HEAD}{functions}CASES = [{table}]\n", cases)
