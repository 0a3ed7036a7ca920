"""The work of a build grows linearly, and each limit of a script has an error whose advice works."""

import functools

import pytest
import wasmtime

from agentworld_core.codec import decode_value, encode_value
from agentworld_core.errors import InvalidField
from agentworld_core.world.modules.sandbox import MAX_SEGMENTS
from agentworld_sandbox import build_limits, scripts
from agentworld_sandbox.images import with_memory
from agentworld_sandbox.interpreter import load_interpreter
from tests.work import count_lines

HEAD = "from agentworld import on\n"
RULE = '@on("net.go")\ndef go(state, action):\n    return len(TABLE), action.payload\n'


def repeat(line: str, count: int) -> str:
    return "".join(line.format(n, n + 1) for n in range(count))


TABLES = {
    "pairs": lambda count: f"TABLE = [{repeat('({0}, {1}), ', count)}]\n",
    "floats": lambda count: f"TABLE = {[n / 4096 for n in range(count)]}\n",
    "strings": lambda count: f"TABLE = {[f'w{n}' for n in range(count)]}\n",
    "set": lambda count: f"TABLE = {{{', '.join(str(divmod(n, 50)) for n in range(count))}}}\n",
    "constants": lambda count: repeat("C{0} = {1}\n", count),
    "functions": lambda count: repeat("def f{0}(): pass\n", count),
}
HELPER = "def h{0}(state):\n    seen = [state, {0}]\n    return h{1}(seen[0])\n"
SHAPES = {
    "constants": TABLES["constants"],
    "helpers": lambda count: repeat(HELPER, count) + f"def h{count}(state): pass\n@on('net.h')\ndef h(s, a): h0(s)\n",
    "shared helpers": lambda count: SHAPES["helpers"](count) + repeat("@on('net.h')\ndef r{0}(s, a): h0(s)\n", count),
}


def boot(body: str) -> bytes:
    """Run a script without the checks of its code, which would take most of the time."""
    (path, name, _), *library = scripts.collect_files("net", "net.py", HEAD.encode(), None)
    return scripts.run("net", [(path, name, (HEAD + body + RULE).encode()), *library])[0]


@pytest.mark.parametrize("table", TABLES)
def test_the_fuel_of_a_build_grows_linearly(table, monkeypatch):
    stores, create_store = list[wasmtime.Store](), wasmtime.Store
    monkeypatch.setattr(wasmtime, "Store", lambda engine: stores.append(create_store(engine)) or stores[-1])
    monkeypatch.setattr(build_limits, "find_build_fuel", lambda _: 10**10)

    def measure(count: int) -> int:
        boot(TABLES[table](count))
        return 10**10 - stores[-1].get_fuel()

    empty, small, large = measure(1), measure(1_500), measure(6_000)
    assert large - empty < 5 * (small - empty)


@pytest.mark.parametrize("shape", SHAPES)
def test_the_checks_of_a_build_grow_linearly(shape, monkeypatch):
    monkeypatch.setattr("agentworld_sandbox.lost_writes._SPARE_NODES", 0)

    def measure(count: int) -> int:
        source = f"{HEAD}TABLE = []\n{SHAPES[shape](count)}{RULE}".encode()
        return count_lines(functools.partial(scripts.build_script, "net.py", source))

    _, empty, small, large = measure(0), measure(0), measure(20), measure(80)
    assert large - empty < 4.3 * (small - empty)


def test_the_strings_of_a_large_table_do_not_slow_a_call():
    action = {"kind": "net.go", "payload": {"to": ["w19999", "other"]}, "actor_id": "ada", "action_id": "5f" * 32}
    data = encode_value({"ctx": {"time_ms": 1, "chance": bytes(32)}, "state": b"", "action": encode_value(action)})
    small, large = (scripts.call(boot(TABLES["strings"](count)), data) for count in (1, 20_000))
    assert decode_value(large.output)["result"] == [20_000, action["payload"]]
    assert large.fuel_used < 1.2 * small.fuel_used


def test_a_table_may_have_more_entries_and_strings_than_16_bits_count():
    table = f"TABLE = {[f'{n:x}' for n in range(66_000)]}\nclass Late: pass\n"
    boot(f"{table}assert (TABLE[0], TABLE[-1], len(TABLE), Late.__name__) == ('0', '101cf', 66_000, 'Late')\n")


def test_sparse_data_stays_within_the_limit_of_segments():
    memory = (b"\x07" + bytes(63)) * 16_384
    code = with_memory(load_interpreter()[2], memory, without=frozenset(), aliases={}, imports=True, custom={})
    assert code.count(b"\x0b\x01\x07") < MAX_SEGMENTS


def register(kinds: str) -> str:
    return f"def many(state, action): pass\nfor kind in {kinds}:\n    on(kind)(many)\n"


@pytest.mark.parametrize(
    ("write", "message", "advised"),
    [
        (lambda: "while True:\n    pass\n", r'^File "net.py", line \d: the top-level code .* did not finish', ""),
        (lambda: f"TEXT = '{'x' * 2**22}'\n", "a module has at most 4194304", ""),
        (lambda: f"TEXT = '{'x' * 2**21}'\n", r"builds to a module of \d+ bytes", ""),
        (lambda: "T = [[n] for n in range(10**6)]\n", "needs more than 6291456 bytes of memory", ""),
        (
            lambda: "T = [{'a': n, 'b': n, 'c': n} for n in range(60_000)]\n",
            "as tuples instead of dicts",
            "T = [(n, n, n) for n in range(60_000)]\n",
        ),
        (lambda: register("[f'shop.{n:a>40}' for n in range(200)]"), "such as @on", register("['shop.*']")),
    ],
    ids=["loop", "source", "code", "heap", "dicts", "kinds"],
)
def test_an_exceeded_limit_is_named(write, message, advised):
    with pytest.raises(InvalidField, match=message):
        scripts.build_script("net.py", f"{HEAD}TABLE = []\n{write()}{RULE}".encode())
    if advised:
        scripts.build_script("net.py", f"{HEAD}TABLE = []\n{advised}{RULE}".encode())


def test_a_failure_of_the_compiler_is_not_blamed_on_the_top_level(monkeypatch):
    monkeypatch.setattr(build_limits, "find_build_fuel", lambda _: 300_000_000)
    with pytest.raises(InvalidField, match=r"^net\.py is too complex to compile"):
        boot(TABLES["pairs"](10_000))
