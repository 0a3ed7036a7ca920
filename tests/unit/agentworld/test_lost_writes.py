"""The build refuses writes that cannot persist, and no others."""

from itertools import product

import pytest

from agentworld_sandbox import dialect, rewrites
from agentworld_sandbox.lost_writes import find_lost_writes
from tests.unit.agentworld.global_objects import CASES, SHARED, create_script

MORE_CASES = {
    "function attribute": "def f():\n f.calls += 1  # lost\n--\nf()",
    "view": "@view\ndef see(state, me):\n gold[me] = 1  # lost\n--\npass",
    "view of a copy": "@view\ndef see(state, me):\n state = dict(state)\n del state['x']\n return state\n--\npass",
    "another rule reads": "a = {}\n@every_beat()\ndef f(state):\n state['a'] = a\n--\na[me] = n  # lost\nreturn len(a)",
    "rebound in a helper": "def f(s):\n s = {**s, 'n': 1}  # lost\n--\nf(state)",
    "preview": "def f(s):\n return s['n']\n--\nstate = {**state, 'n': n}\nreturn f(state)",
    "own decorator": (
        "def memo(f):\n c = {}\n def g(x):\n  if x not in c:\n   c[x] = f(x)\n  return c[x]\n return g\n"
        "@memo\ndef h(x):\n return x\n--\nreturn h(n)"
    ),
    "wrapped table": (
        "class B:\n def __init__(self, t):\n  self.t = t\n def pay(self, k):\n  self.t[k] += 1\nb = B(gold)\n"
        "--\nb.pay(me)"
    ),
    "table as default": "def f(t=gold):\n t['a'] += 1\n--\nf()",
    "table from a factory": "def f(name):\n return rows(name)\nt = f('t')\n--\nt[me] += 1",
    "imported table": "\n--\nshared.T[me] = 1",
    "tables from map": "a, b = map(rows, 'ab')\n--\na[me] += 1",
    "first visit": "a = {}\n--\nif me not in a:\n a[me] = action.time_ms  # lost\nreturn a[me]",
    "welcome gift": (
        "a = {}\n--\nif action.actor not in a:\n a[action.actor] = True  # lost\n gold[me] = 1\nreturn len(a)"
    ),
    "first visit in a helper": (
        "a = {}\ndef f(k):\n if k in a:\n  return False\n a[k] = 1  # lost\n return True\n--\nreturn [f(me), len(a)]"
    ),
    "tally with a test": "a = {}\n--\nif me in a:\n a[me] = a[me] + 1  # lost\nelse:\n a[me] = 1  # lost\nreturn a[me]",
    "tally with try": (
        "a = {}\n--\ntry:\n a[me] = a[me] + 1  # lost\nexcept KeyError:\n a[me] = 1  # lost\nreturn a[me]"
    ),
    "cooldown": (
        "a = {}\n--\nlast = a.get(me)\nif last is None or action.time_ms - last > 5:\n"
        " a[me] = action.time_ms  # lost\n gold[me] = 1"
    ),
    "rate limit": (
        "a = {}\ndef f(k):\n if a.get(k, 0) > 2:\n  return False\n a[k] = a.get(k, 0) + 1  # lost\n return True"
        "\n--\nreturn f(me)"
    ),
    "flag": "a = {'open': False}\n--\nif not a['open']:\n a['open'] = True  # lost\n gold[me] = 1",
    "owner": "a = {'o': None}\n--\nif a['o'] is None:\n a['o'] = me  # lost\nreturn a['o']",
    "claim": "a = {}\n--\nreturn a.setdefault(n, me)  # lost",
    "numbering": "a = {}\n--\nif me not in a:\n a[me] = len(a)  # lost\nreturn a[me]",
    "memo in a rule": "a = {}\n--\nif me not in a:\n a[me] = me.upper()\nreturn a[me]",
    "growing table": (
        "a = [1]\ndef f(k):\n for i in range(len(a), k + 1):\n  a.append(a[-1] * i)\n return a[k]\n--\nreturn f(n)"
    ),
    "memo with try": (
        "a = {}\ndef f(k):\n try:\n  return a[k]\n except KeyError:\n  v = a[k] = k * 2\n  return v\n--\nreturn f(n)"
    ),
    "summed memo": "a = {}\n--\nif n not in a:\n a[n] = 0\n for i in range(n):\n  a[n] = a[n] + i\nreturn a[n]",
    "forgotten global": "price = 0\n--\nprice = n  # lost",
    "shadow that is read": "price = 0\n--\nprice = n\nreturn price",
    "shadow that a closure reads": "price = 0\n--\nprice = n\nreturn (lambda: price)()",
    "shadow that a comprehension reads": "price = 0\n--\nprice = n\nreturn [price for _ in 'ab']",
    "rebound row": "\n--\nrow = gold[me]\nrow = {**row, 'n': n}  # lost",
    "rebound rows": "\n--\nfor k, row in gold.items():\n row = {**row, 'n': row['n'] + 1}  # lost",
    "counted values": "\n--\nfor x in state['a'].values():\n if x:\n  x -= 1  # lost",
    "used values": "\n--\nfor x in state['a'].values():\n x -= 1\n gold[me] += x",
    "countdown": "\n--\nfor x in state['a'].values():\n while x:\n  x -= 1\n  gold[me] += 1",
    "divided number": "\n--\nleft = state['n']\nleft //= 2  # lost",
    "added number": "def f(s, k: int):\n left = s['n']\n left += k  # lost\n--\nf(state, n)",
    "extended list": "\n--\nitems = state['q']\nitems += n",
    "chained assignment": "\n--\nrow = gold.get(me)\nif row is None:\n row = gold[me] = {}\nrow['n'] = n",
    "chained copy": "\n--\nstate['a'] = row = dict(state['b'])\nrow['n'] = n",
    "answer without a secret": "\n--\nstate = dict(state)\ndel state['secret']\nreturn state",
    "population": "a = [{'n': 0}]\n--\nfor x in a:\n x['n'] += 1  # lost\nreturn a",
    "search": "a = set()\ndef f(k):\n a.add(k)  # maybe\n return k and f(k - 1)\n--\nf(n)\nreturn len(a)",
    "gathered": "a = []\n--\nfor k in gold:\n a.append(k)  # maybe\nreturn a",
    "unread log": "a = []\n--\nfor k in gold:\n a.append(k)  # lost",
    "returned state": "@every_beat()\ndef f(state):\n return {**state, 'n': state['n'] + 1}  # lost\n--\npass",
    "returned unchanged state": "@every_beat()\ndef f(state):\n state['n'] += 1\n return state\n--\npass",
    "extended default": "\n--\nstate.get('q', []).append(n)  # lost",
    "changed default": "\n--\nrow = gold.get(me, {'n': 0})\nrow['n'] += 1  # lost\nreturn row['n']",
    "stored default": "\n--\nrow = gold.get(me, {'n': 0})\nrow['n'] += 1\ngold[me] = row",
    "emptied default": "\n--\nstate.get('q', {}).pop(me, None)",
    "local closure": "\n--\nc = 0\ndef f():\n nonlocal c\n c += 1\nf()\nreturn c",
}


IMPORTS = {
    "flat": ("", "import shared\nfrom shared import LOG"),
    "absolute": ("market/", "import market.shared as shared\nfrom market.shared import LOG"),
    "relative": ("market/", "from . import shared\nfrom .shared import LOG"),
}


ALL_CASES = CASES | MORE_CASES
WITH_IMPORTS = [name for name, case in ALL_CASES.items() if "shared" in case or "imported" in case]


@pytest.mark.quick
@pytest.mark.parametrize(
    ("name", "layout"), [*product(ALL_CASES, ["relative"]), *product(["list", *WITH_IMPORTS], ["flat", "absolute"])]
)
def test_exactly_the_lost_writes_are_reported(name, layout):
    folder, imports = IMPORTS[layout]
    source = create_script([ALL_CASES[name]]).replace(IMPORTS["flat"][1], imports)
    files = {f"{folder}case.py": source, f"{folder}shared.py": f"{SHARED}from agentworld import rows\nT = rows('t')\n"}
    trees = {
        file: rewrites.parse_adapted(rewrites.adapt(*dialect.parse(file, text.encode())))
        for file, text in files.items()
    }
    lines = enumerate(source.splitlines(), 1)
    expected = [
        (f"{folder}case.py", number, "# lost" in line) for number, line in lines if line.endswith(("# lost", "# maybe"))
    ]
    assert [(mistake.file, mistake.line, mistake.is_certain) for mistake in find_lost_writes(trees)] == expected
