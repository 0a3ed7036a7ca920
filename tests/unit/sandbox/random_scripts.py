"""Random rule scripts, and random calls of them."""

from __future__ import annotations

import hashlib
import random
from pathlib import Path
from typing import Any

from agentworld.testing import _build_state
from agentworld_core.codec import decode_value, encode_value
from agentworld_core.world.modules.sandbox import CallFailed
from agentworld_core.world.modules.state_reader import StateReader
from agentworld_sandbox import scripts

_NUMBERS = ("a", "b", "n", "x", "len(items)", "len(names)", "sum(items)", "action.time_ms")
_STATEMENTS = (
    "a = {n}",
    "b = {n}",
    "state['n'] = {n} % 1000003",
    "items.append({n} % 97)",
    "items.sort(key=lambda item: item % {k}, reverse={t})",
    "items[:] = [*items, {n} % 89, *items[:{k}]][-20:]",
    "items[:] = items[::-1][:15]",
    "names[f'k{{{n} % 7}}'] = {n} % 1000",
    "names = {{**names, 'z': {n} % 10, 'late': a % 5}}",
    "names.pop(f'k{{{n} % 7}}', None)",
    "for key, value in names.items(): a = a * 31 + value + len(key)",
    "for item in sorted(set(items)): b = (b * 7 + item) % 10007",
    "b = sum(i * i for i in range({n} % 50) if i % {k})",
    "a, b = b, a",
    "a = max(items + [{n}])",
    "emit('x.told', n={n} % 1000, text=f'{{a % 1000:>6}}|{{b % 1000:03}}|' + 'abcdef'[::-{k}])",
    "state['text'] = ''.join(chr(97 + i % 26) for i in items)[:40].upper().replace('A', 'ä')",
    "a = chance({k}) + chance(1000)",
    "a = int(str({n} % 10**12)[::-1])",
    "a = [{n}, {n}, {n}][a % 3] if a > b else {n}",
    "if a % {k} == 0: refuse(f'{{a % 1000}} is no good')",
    "players[f'k{{{n} % 40}}'] = {{'gold': {n} % 1000}}",
    "a = players.get(f'k{{{n} % 40}}', {{'gold': a}})['gold']",
    "players.setdefault(f'k{{{n} % 40}}', {{'gold': 1}})['gold'] += {k}",
    "players.pop(f'k{{{n} % 40}}', None)",
    "for key, row in players.range('k1', 'k3', reverse={t}, limit={k}): a = a * 31 + row['gold'] + len(key)",
    "for key, row in players.items(): row['gold'] = (row['gold'] + a) % 1000",
    "b = len(players)",
    "a = a * 7 + len([one for one in near(0, 0, {k}) if one.position[0] < 2])",
    "state['flags'] = [a > b, isinstance(True, int), a == b, not a, {n} & 255, -{n} % 13]",
    "state['less'] = [({n} >> 3) % 2**40, (-{n} // 7) % 2**40]",
)
_FAILING = (
    "a = names['k{k}']",
    "a = {n} // (b % {k})",
    "a = (a, a)\n    for _ in range(5000): a = (a, 1)\n    names = {{a: 1}}",
    "while a % 1000003: a = a * a + 1",
    "while True: items.extend(items)",
    "state['n'] = {n} / 2",
    "def again(n): return again(n + 1) + 1\n    a = again(0)",
)


def random_script(seed: int, *, failing: bool = False) -> bytes:
    """Return a script with two action rules and a beat rule. With ``failing``, some calls raise or loop forever."""
    rng = random.Random(seed)

    def number(depth: int = 2) -> str:
        if not depth or rng.random() < 0.4:
            return rng.choice((*_NUMBERS, str(rng.randint(0, 10 ** rng.choice((1, 3, 12, 25))))))
        return f"({number(depth - 1)} {rng.choice('+-*^|')} {number(depth - 1)})"

    def body() -> str:
        lines = ["a, b, n, x = 1, 2, state['n'], action.payload['x']", "items, names = state['items'], state['names']"]
        for _ in range(rng.randint(2, 12)):
            form = rng.choice(_FAILING if failing and rng.random() < 0.07 else _STATEMENTS)
            while "{n}" in form:
                form = form.replace("{n}", number(), 1)
            lines.append(form.format(k=rng.randint(1, 9), t=rng.random() < 0.5).replace("{{", "{"))
        return "".join(f"    {line}\n" for line in [*lines, "state['names'] = names", "return [a % 2**60, b % 2**60]"])

    return (
        "from agentworld import chance, emit, every_beat, near, on, refuse, rows, start\n"
        "players = rows('players')\n"
        "start({'n': 5, 'items': [3, 1, 2], 'names': {'k1': 4, 'k3': 1}})\n"
        f"@on('x.one')\ndef one(state, action):\n{body()}"
        f"@on('x.two')\ndef two(state, action):\n{body()}"
        "@every_beat(2)\ndef beat(state):\n    state['n'] += chance(6)\n"
    ).encode()


def random_calls(seed: int, count: int = 6) -> list[dict[str, Any]]:
    """Return the decoded inputs of a sequence of calls, without the module state."""
    rng = random.Random(-seed - 1)
    calls: list[dict[str, Any]] = []
    for number in range(count):
        context = {
            "v": "wasm-1",
            "module_id": "rules",
            "time_ms": 1_700_000_000_000 + number,
            "chance": rng.randbytes(32),
        }
        if rng.random() < 0.2:
            event = {"event_id": number, "kind": "step.beat", "payload": {"beat": number}}
            calls.append({"ctx": context, "event": event})
        else:
            kind, payload = rng.choice(("x.one", "x.two")), {"x": rng.randint(-100, 100)} if number else {}
            action = {"action_id": rng.randbytes(32).hex(), "actor_id": "ada", "kind": kind, "payload": payload}
            calls.append({"ctx": context, "action": action})
    return calls


class Players:
    """The world state that random scripts read: the table ``players`` and nine agents."""

    def __init__(self) -> None:
        self._rows: dict[str, Any] = {f"k{number}": {"gold": number} for number in range(0, 40, 3)}

    def reader(self) -> StateReader:
        return StateReader(_build_state({"players": self._rows}, {f"a{n}": [n % 3, n // 3] for n in range(9)}, {}, {}))

    def apply_rows(self, output: dict[str, Any]) -> None:
        """Apply the row changes of a module output."""
        for place, row in output.get("rows", {}).items():
            self._rows[place.removeprefix("players/")] = row
        self._rows = {key: row for key, row in self._rows.items() if row is not None}


def outcomes(seed: int, folder: Path) -> list[Any]:
    """Return the hash of a random script's memory image, followed by the outcome and the fuel of each call.

    The outcome is the hash of the output, or the code and text of a failure. The memory image is the module without the
    interpreter, and is cached in ``folder``.
    """
    stored = folder / str(seed)
    if not stored.exists():
        stored.write_bytes(
            scripts.run("x", scripts.collect_files("x", "x.py", random_script(seed, failing=True), None))[0]
        )
    memory = stored.read_bytes()
    results: list[Any] = [hashlib.sha256(memory).hexdigest()]
    state, players = b"", Players()
    for call_input in random_calls(seed):
        documents = {key: encode_value(call_input[key]) for key in ("action", "event") if key in call_input}
        data = encode_value({"ctx": call_input["ctx"], "state": state, **documents})
        try:
            result = scripts.call(memory, data, players.reader())
        except CallFailed as failed:
            results.append([failed.reason_code, failed.text, failed.fuel_used])
            continue
        output: Any = decode_value(result.output)
        players.apply_rows(output)
        state = output.get("new_state", state)
        results.append([hashlib.sha256(result.output).hexdigest(), result.fuel_used])
    return results
