"""Random Python expressions from a small grammar.

A placeholder such as ``{int}`` expands to an expression of that type.
"""

from __future__ import annotations

import random
import re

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
_KINDS = {kind: [form.strip() for form in re.split(r" ~ |\n", forms)] for kind, forms in _FORMS.items()}
_HOLE = re.compile(r"\{(int|float|str|bool|list|strs|dict|tuple)\}")


def random_expression(rng: random.Random, kind: str, depth: int = 3) -> str:
    """Return a random expression of a kind, with subexpressions nested at most ``depth`` levels deep."""
    forms = _KINDS[kind]
    form = rng.choice(forms if depth else [form for form in forms if not _HOLE.search(form)])
    return _HOLE.sub(lambda hole: random_expression(rng, hole[1], max(depth - 1, 0)), form)
