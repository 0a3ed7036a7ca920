"""Random Python expressions from a small grammar.

A placeholder such as ``{int}`` expands to an expression of that type.
"""

from __future__ import annotations

import random
import re
from collections.abc import Callable

_FORMS = {
    "int": """0 ~ 1 ~ -1 ~ 7 ~ 255 ~ -13 ~ 10**12 ~ 2**40 ~ 3 ~ len({str}) ~ len({list}) ~ sum({list})
        max({int}, {int}) ~ ({int} + {int}) ~ ({int} - {int}) ~ ({int} * {int}) ~ ({int} // {int}) ~ ({int} % {int})
        ({int} & {int}) ~ ({int} ^ {int}) ~ abs({int}) ~ int({float}) ~ round({float}) ~ math.floor({float})
        {list}[-1] ~ {list}[1] ~ {dict}.get({str}, {int}) ~ ({int} if {bool} else {int}) ~ math.gcd({int}, {int})
        ({int}).bit_length() ~ functools.reduce(lambda a, b: a * 3 + b, {list}, {int}) ~ {str}.count({str})
        {str}.find({str}) ~ ord({str}[0]) ~ math.comb({int} % 20, 3) ~ math.isqrt(abs({int})) ~ {list}.index({int})
        len({dict})""",
    "float": """0.5 ~ 1.25 ~ 2.675 ~ -0.1 ~ 1e3 ~ 0.001 ~ 1/3 ~ 2.5 ~ -7.5 ~ 1e16 ~ 1e22 ~ 5e-324 ~ ({float} + {float})
        ({float} - {float}) ~ ({float} * {float}) ~ ({float} / {float}) ~ ({float} // {float}) ~ ({float} % {float})
        float({int}) ~ ({int} / {int}) ~ round({float}, 2) ~ round({float}, 1) ~ round({float}, -1) ~ abs({float})
        math.sqrt(abs({float})) ~ math.hypot({float}, {float}) ~ math.dist([{float}], [{int}]) ~ float(repr({float}))
        math.fsum([{float}, {float}, {float}]) ~ max({float}, {int}) ~ abs({float}) ** 0.5 ~ {float} ** 3""",
    "str": """'' ~ 'a' ~ 'Hello World' ~ 'a,b,,c' ~ '  x y ' ~ 'äöÜß' ~ 'aAbB12' ~ '-42' ~ 'a\\nb\\r\\nc' ~ "it's"
        ({str} + {str}) ~ {str}.upper() ~ {str}.lower() ~ {str}.title() ~ {str}.capitalize() ~ {str}.swapcase()
        {str}.strip() ~ {str}[1:] ~ {str}[::-1] ~ {str}[-3:] ~ {str}.replace({str}, {str}) ~ {str}.center(9)
        {str}.zfill(7) ~ {str}.rjust(8, '.') ~ str({int}) ~ str({float}) ~ repr({str}) ~ str({list}) ~ str({dict})
        str({tuple}) ~ ''.join(sorted({str})) ~ (lambda x, y: f'{x:>8,}|{y!r:^9}|{y:*<8.4}|{x:+05d}')({int}, {str})
        format({int}, '_') ~ format({float}, '.2f')
        (lambda x, y: f'{x:,.0f}|{x:.1%}|{x:012.3f}|{x:{y}.3}')({float}, {int} % 20) ~ format({float}, '.3g')
        format({float}, 'e') ~ f"{[*range(3)]}{'x' if 1 else 'y'}" ~ format({int}, '#x')
        '%s|%5s|%d' % ({str}, {str}, {int}) ~ '%.2f %x' % ({float}, abs({int})) ~ '-'.join({strs}) ~ ({str} or {str})
        '{}-{:>4}'.format({str}, {int}) ~ json.dumps({dict}) ~ json.dumps({list}, indent=1) ~ json.dumps({str})
        {str}.translate(str.maketrans('ab', 'xy', 'H')) ~ {str}.expandtabs(4) ~ {str}.partition(',')[2]""",
    "bool": """{int} < {int} ~ {int} == {float} ~ {float} >= {int} ~ {str} < {str} ~ {str} in {str} ~ {int} in {list}
        {list} < {list} ~ {dict} == {dict} ~ {str}.isalpha() ~ {str}.isdigit() ~ {str}.isupper() ~ {str}.istitle()
        not {str} ~ {str}.startswith({str}) ~ {str}.isidentifier() ~ any({list}) ~ {tuple} < {tuple} ~ True""",
    "list": """[] ~ [3, 1, 2] ~ [0] ~ [5, -1, 5] ~ [{int}, {int}] ~ ({list} + {list}) ~ sorted({list}) ~ {list}[::-1]
        sorted({list}, reverse=True) ~ {list}[1:] ~ [x * 2 for x in {list} if x % 2] ~ list(range({int} % 20))
        list(itertools.accumulate({list})) ~ sorted(set({list}) ^ set({list})) ~ sorted(set({list}) & set({list}))
        list({dict}.values()) ~ [a * b for a, b in zip({list}, {list})] ~ list(deque({list}, maxlen=2))
        copy.deepcopy({list}) ~ json.loads(json.dumps({list})) ~ [*{list}, *{list}]
        list(itertools.islice({list}, 1, 3)) ~ [len(list(group)) for _, group in itertools.groupby({list})]
        [sum(p) for p in itertools.combinations({list}, 2)]""",
    "strs": """['b', 'a'] ~ [] ~ {str}.split() ~ {str}.split(',') ~ {str}.splitlines() ~ [str(x) for x in {list}]
        list({dict}) ~ sorted({strs}, key=len) ~ {str}.rsplit(',', 1) ~ list(Counter({str}).elements())""",
    "dict": """{} ~ {'b': 2, 'a': 3} ~ {{str}: {int}} ~ ({dict} | {dict}) ~ {**{dict}, 'z': {int}}
        dict(zip({strs}, {list})) ~ dict(Counter({str}).most_common(2)) ~ dict(sorted({dict}.items()))
        {key: len(key) for key in {strs}} ~ dict.fromkeys({strs}, {int}) ~ json.loads(json.dumps({dict}))
        dict(Counter({str}) - Counter({str})) ~ asdict(Offer({str}, {int}))""",
    "tuple": """(1, 'a') ~ ({int}, {str}) ~ divmod({int}, {int}) ~ tuple({list}) ~ ({float}, {bool})
        (Offer({str}, {int}),)
        (replace(Offer({str}), price={int}) < Offer({str}),)""",
}
_MODULE_FORMS = {
    "int": "len({set}) ~ sum({set}) ~ {int} ** 2 ~ round({int}, -1) ~ pow({int}, 3, 7) ~ bisect.bisect({list}, {int})",
    "float": """0.1 ~ 0.7 ~ sum({floats}) ~ sum({floats}, {int}) ~ sum(set({floats})) ~ abs({float}) ** ({float} % 3)
        {float} ** 2 ~ math.sin({float}) ~ math.exp({float} % 9) ~ math.log(abs({float})) ~ math.prod({floats})
        math.sumprod({floats}, {floats}) ~ math.dist({floats}, {floats}) ~ math.fsum({floats}) ~ math.tanh({float})
        statistics.mean({floats}) ~ statistics.fmean({floats}, {floats}) ~ statistics.stdev({floats})
        statistics.median({floats}) ~ statistics.pvariance({floats}, {float}) ~ statistics.variance({list})""",
    "floats": """[0.1, 0.2, 0.3] ~ [0.7, 1e16, -1e16] ~ [{float}, {float}, {float}] ~ [{float}, {int}, {float}]
        [x / 7 for x in {list}] ~ statistics.quantiles({floats}) ~ sorted({floats}, key=round)
        heapq.nsmallest(2, {floats}, key=round) ~ list(itertools.accumulate({floats}))""",
    "str": """'ΟΔΟΣ ǆ' ~ 'İstanbul ﬁ' ~ '²٣' ~ '\\xa0a b\\x1c' ~ 'a\\x1db\\x0cc\\x85' ~ '世界' ~ 'ŉᾳ' ~ {str}.casefold()
        {str}.lstrip() ~ {str}.rstrip() ~ ','.join(map(str, {set})) ~ str({set})""",
    "bool": """{set} <= {set} ~ {set} == {set} ~ {set}.isdisjoint({set}) ~ {str} in {set} ~ {str}.islower()
        {str}.isspace() ~ {str}.isalnum() ~ {str}.isnumeric() ~ {str}.isdecimal()""",
    "strs": "{str}.rsplit() ~ {str}.split(None, 1) ~ {str}.splitlines(True) ~ sorted(map(str, {set}), key=len)",
    "tuple": """tuple({set}) ~ tuple(drained({set})) ~ raised(abs({float}), {float} % 3) ~ tuple(dict.fromkeys({set}))
        (statistics.mode({set}),) ~ tuple(Counter({set}).most_common(2))
        tuple(itertools.combinations({set}, 2))[:9]""",
    "set": """set() ~ {3, 1, 2, 1} ~ {'ada', 'bob', 'eve'} ~ set(range(0, 90, 7)) ~ set('the quick brown fox')
        { {int}, {str}, {int} } ~ set({list}) ~ set({str}) ~ set({set}) ~ {(x, 1) for x in {set}} ~ {*{set}, 5, *{list}}
        ({set} | {set}) ~ ({set} & {set}) ~ ({set} - {set}) ~ ({set} ^ {set}) ~ {set}.union({list}, {set})
        {set}.intersection({str}) ~ {set}.difference({list}, {set}) ~ {set}.symmetric_difference({list})
        copy.copy({set}) ~ copy.deepcopy({set}) ~ in_place({set}, {set}, {set}, {set}, {set}) ~ frozenset({set})
        changed(set({set}), ('discard', 'e'), ('add', {int}), ('pop',), ('update', {str}))
        changed(set({set}), ('intersection_update', {set}), ('add', 'x'), ('difference_update', {str}))
        changed(set({set}), ('clear',), ('add', 9), ('add', 2), ('symmetric_difference_update', {set}))
        {frozenset({list}), frozenset({str}), frozenset()} ~ ({dict}.keys() | {set}) ~ ({dict}.keys() & {dict}.keys())
        ({dict}.keys() - {strs}) ~ ({dict}.items() ^ {dict}.items()) ~ ({set} - {dict}.keys()) ~ ({set} & {dict}.keys())
        ({set} | {dict}.items()) ~ (table.keys() | {set}) ~ (table.keys() & ['k7', 'k1', 'k4']) ~ ({set} - table.keys())
        (table.items() - {set}) ~ ({set} ^ table.keys())""",
}
"""Further forms, for which plain CPython need not agree with a module. test_emulation.py defines their functions."""
_HOLE = re.compile(r"\{(int|float|floats|str|bool|list|strs|dict|tuple|set)\}")


def parse_grammar(*parts: dict[str, str]) -> dict[str, list[str]]:
    grammar: dict[str, list[str]] = {}
    for kind, forms in (pair for part in parts for pair in part.items()):
        grammar.setdefault(kind, []).extend(form.strip() for form in re.split(r" ~ |\n", forms))
    return grammar


KINDS, ALL_KINDS = parse_grammar(_FORMS), parse_grammar(_FORMS, _MODULE_FORMS)


def random_expression(
    rng: random.Random,
    kind: str,
    depth: int = 3,
    grammar: dict[str, list[str]] = KINDS,
    wrap: Callable[[str], str] = str,
) -> str:
    """Return a random expression of a kind, with subexpressions nested at most ``depth`` levels deep.

    ``wrap`` is applied to each subexpression.
    """
    forms = grammar[kind]
    form = rng.choice(forms if depth else [form for form in forms if not _HOLE.search(form)])
    return _HOLE.sub(lambda hole: wrap(random_expression(rng, hole[1], max(depth - 1, 0), grammar, wrap)), form)
