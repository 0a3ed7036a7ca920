"""Random rules in Python that use rows, the module state, agents and events."""

from __future__ import annotations

import functools
import random

from agentworld_core.messages import GenesisModule, genesis_module
from agentworld_sandbox.scripts import build_script

# The script handles the actions s.r0 to s.r19. Their payload has a key `k`, a value `v` and a number `n`.
ACTION_RULES = 20
OTHER_RULES = ("@every_beat()", "@on_event('agent.left')", "@on_event('e.one')", "@on('agent.move')")

HEADER = """from agentworld import *
A = rows('a')
B = rows('b')
def deep(n):
    return deep(n) + 1
@on('agent.register')
def admit(state, action):
    if action.payload['position'][0] == 15:
        refuse('not here')
"""


@functools.cache
def script_module(seed: int) -> GenesisModule:
    """Return the module "s", built from the random script of this seed."""
    rng = random.Random(f"script {seed}")
    lines = [HEADER]
    for number in range(ACTION_RULES):
        lines += [f"@on('s.r{number}')", f"def r{number}(state, action):"]
        lines += ["    who, out, p = action.actor, [], action.payload", "    k, v, n = p['k'], p['v'], p['n']"]
        lines += [*_body(rng), "    return out"]
    for number, decorator in enumerate(OTHER_RULES):
        lines += [decorator, f"def e{number}(state, event=None):"]
        lines += ["    who, out, k, v, n = 'ada', [], 'bob', 1, len(A)", *_body(rng)]
    code, manifest = build_script("s.py", "\n".join([*lines, ""]).encode())
    return genesis_module(manifest, code)


def _body(rng: random.Random) -> list[str]:
    return [f"    {_statement(rng)}" for _ in range(rng.randint(1, 5))]


def _statement(rng: random.Random) -> str:
    table = rng.choice("AB")
    key = rng.choice(["k", "k", "who", "str(n)", "k + '/' + who", "k * 9"])
    value = rng.choice(["v", "n", "[v, who]", "{'n': n}", "'x' * 4000", "[[[[v]]]]", "len(A)"])
    statements = [
        f"{table}[{key}] = {value}",
        f"{table}[{key}] = {value}",
        f"{table}.pop({key}, None)",
        f"{table}.setdefault({key}, [])",
        f"out.append({table}.get({key}))",
        f"out.append(len({table}))",
        f"out += [a for a, _ in {table}.range({key}, limit={rng.randint(1, 9)}, reverse={rng.random() < 0.5})]",
        f"for a, _ in {table}.range(limit={rng.randint(1, 60)}): del {table}[a]",
        f"for i in range(n % 150): {table}['%03d' % i] = i",
        f"state[k[:3]] = {value}",
        f"emit('s.did', v={value}, who=who)",
        "out.append(agent(k) is None)",
        "out.append(find_object(k) is None)",
        "out.append(rows('t', 'm').get(k))",
        "out += [a.id for a in near(n % 40, 0, n % 70)]",
        "out += [a.position for a in agents()]",
        "if n % 5 == 0: remove(k[:63].strip('/') or who, k)",
        "if n % 7 == 0: refuse(k)",
        "if n == 15: out.append(1 // 0)",
        "if n == 16: deep(n)",
        "while n == 255: pass",
    ]
    return rng.choice(statements)
