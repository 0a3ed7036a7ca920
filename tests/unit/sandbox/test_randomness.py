"""Random numbers and hashes are the same in both interpreters, and follow the specified algorithms."""

import ast
import hashlib
import itertools
import math
import statistics
from collections import Counter

import pytest

import agentworld
from agentworld import Script
from agentworld.native import NativeScript, running
from agentworld.world import World
from agentworld_core.codec import decode_value, encode_value
from agentworld_core.errors import InvalidField
from agentworld_sandbox import scripts

SOURCE = bytes(range(40))
# These values must never change, because published runs depend on them.
VECTORS = {
    "[chance(6) for _ in range(10)]": "[6, 6, 3, 2, 2, 4, 2, 3, 2, 5]",
    "chance(10**9), chance(2**64)": "(442767212, 12193334667225974469)",
    "[choice('abcdef') for _ in range(5)]": "['f', 'f', 'c', 'b', 'b']",
    "shuffled(list(range(10)))": "[0, 7, 6, 3, 5, 9, 8, 4, 2, 1]",
    "sample(range(1000), 5)": "[211, 822, 982, 868, 473]",
    "random(), uniform(-1, 3), randint(-5, 5), gauss(10, 2)": (
        "(0.861692122871636, 2.460064218423996, -5, 7.9690637591589875)"
    ),
    "sha256('abc')": "'ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad'",
}
AGREEING = [
    "[chance(n) for n in (1, 2**30 - 1, 2**30, 2**32, 2**32 + 1, 2**96 - 1, 2**96, 10**60)]",
    "[(chance(2), random(), uniform(0.1, 9), uniform(b=3, a=2**70), gauss(), gauss(sigma=3, mu=7)) for _ in range(20)]",
    "randint(3, 3), randint(b=1, a=-2**31), randint(-10**30, 10**30), randint(False, True), uniform(2, 2), gauss(1, 0)",
    "chance(sides=6), chance(True), chance(1e6), chance(2.5), choice(seq=[1, 2]), sample(population='abc', k=True)",
    "choice(b'abc'), choice(Point(1, 2)), choice(Hand([1, 2])), choice(Deck()), choice(deque([1, 2])), choice('äöü')",
    "[(chance(9), shuffled(list(range(n))), sample(range(n), n), sample(range(0, 999, 3), n)) for n in range(10)]",
    "shuffled(Hand(range(9))), sample(range(2**31 - 1), 40), sample((), 0), [choice(range(5)) for _ in range(60)]",
    "[sha256('x' * n) for n in range(135)], sha256(data=bytes(range(256))), sha256(bytearray(3)), sha256('é€')",
]
ERRORS = {
    "chance(0)": "ValueError: chance() takes how many numbers there are, 1 or more",
    "chance(0.5)": "ValueError: chance() takes how many numbers there are, 1 or more",
    "chance('6')": "TypeError: '<' not supported between instances of 'str' and 'int'",
    "choice([])": "IndexError: choice() cannot choose from an empty sequence",
    "choice({1})": "TypeError: choice() takes a sequence such as a list, not a value of type set; use sorted()",
    "choice({0: 1})": "TypeError: choice() takes a sequence such as a list, not a value of type dict; use sorted()",
    "choice(rows('t'))": "TypeError: choice() takes a sequence such as a list, not a value of type Rows; use sorted()",
    "sample({1}, 1)": "TypeError: sample() takes a sequence such as a list, not a value of type set; use sorted()",
    "sample('ab', 3)": "ValueError: sample() takes a k from 0 to 2, the size of the population",
    "sample('ab', -1)": "ValueError: sample() takes a k from 0 to 2, the size of the population",
    "sample('ab', 2**70)": "ValueError: sample() takes a k from 0 to 2, the size of the population",
    "sample('ab', 1.0)": "TypeError: sample() takes an integer for k, not a value of type float",
    "shuffle((1, 2))": "TypeError: shuffle() changes a list in place, not a value of type tuple",
    "randint(2, 1)": "ValueError: randint() takes the lower bound first, and both bounds are inclusive",
    "randint(0, 1.0)": "TypeError: randint() takes two integers; for floats, use uniform()",
    "sha256(1)": "TypeError: sha256() takes a str or bytes, not a value of type int",
}
EXPRESSIONS = [*VECTORS, *AGREEING, *ERRORS]
SCRIPT = f"""\
from collections import deque, namedtuple
from agentworld import chance, choice, gauss, on, on_event, randint, random, rows, sample, sha256, shuffle, uniform

Point = namedtuple("Point", "x y")

class Hand(list):
    pass

class Deck:
    def __len__(self):
        return 52
    def __getitem__(self, index):
        return -index

def shuffled(items):
    shuffle(items)
    return list(items)

EXPRESSIONS = [{", ".join(f"lambda: ({text})" for text in EXPRESSIONS)}]

@on("x.run")
def run(state, action, index: int):
    try:
        return repr(EXPRESSIONS[index]())
    except Exception as error:
        return type(error).__name__ + ": " + str(error)

@on_event("y.done")
def hear(state, event):
    state["draws"] = [chance(2**32) - 1 for _ in range(6)]
"""


class BothInterpreters:
    """A script that is loaded into CPython and into MicroPython."""

    def __init__(self, path):
        self.native = NativeScript(path)
        self.memory, _ = scripts.run(path.stem, scripts.collect_files("x", path.name, path.read_bytes(), path.parent))

    def call(self, noun, document, **context):
        """Return the decoded output for an action or an event, after checking that both interpreters agree."""
        context = {"module_id": "dice", "chance": bytes(32), **context}
        data = encode_value({"ctx": context, "state": b"", noun: encode_value(document)})
        output = decode_value(scripts.call(self.memory, data).output)
        if "new_state" in output:
            output["new_state"] = decode_value(output["new_state"])
        assert self.native.call({"ctx": context, noun: document}) == output
        return output

    def run(self, payload, **fields):
        action = {"action_id": "ab" * 32, "actor_id": "ada", "kind": "x.run", "payload": payload, **fields}
        return self.call("action", action)["result"]


@pytest.fixture(scope="module")
def dice(tmp_path_factory):
    path = tmp_path_factory.mktemp("dice") / "x.py"
    path.write_text(SCRIPT, encoding="utf-8")
    return BothInterpreters(path)


def evaluate(dice, expression, source=SOURCE):
    return dice.run({"index": EXPRESSIONS.index(expression)}, chance=source)


def specified_draws(source, count):
    """Return the first numbers below 2**32 of a stream, computed from the specification."""
    stream = b"".join(hashlib.sha256(source + b"/dice/%d" % index).digest() for index in range(count))
    return [int.from_bytes(stream[8 * index : 8 * index + 8], "big") % 2**32 for index in range(count)]


@pytest.mark.parametrize("expression", VECTORS | ERRORS)
def test_both_interpreters_give_the_pinned_values_and_errors(dice, expression):
    assert evaluate(dice, expression) == (VECTORS | ERRORS)[expression]


@pytest.mark.parametrize("expression", AGREEING)
@pytest.mark.parametrize("size", [40, 48, 49, 58, 200])  # the padding and the block number cross a chunk of SHA-256
def test_both_interpreters_return_the_same_values(dice, expression, size):
    assert "Error" not in evaluate(dice, expression, bytes(range(size)))


def test_the_stream_follows_from_the_documents_chance_or_else_from_the_context_and_the_id(dice):
    event = {"event_id": 17, "kind": "module.emitted", "payload": {"kind": "y.done", "payload": {}}}
    assert dice.call("event", {**event, "chance": SOURCE})["new_state"]["draws"] == specified_draws(SOURCE, 6)
    assert dice.call("event", event)["new_state"]["draws"] == specified_draws(bytes(32) + b"17", 6)
    expression = AGREEING[0]
    assert dice.run({"index": EXPRESSIONS.index(expression)}) == evaluate(dice, expression, bytes(32) + b"ab" * 32)


@pytest.mark.parametrize("carry", [0, 1, 4, 7, 41])
def test_an_isolated_rule_continues_the_stream_at_the_carry(dice, carry):
    event = {"event_id": 1, "kind": "y.done", "payload": {}, "chance": SOURCE}
    output = dice.call("event", event, rule={"index": 0, "carry": carry})
    assert output["new_state"]["draws"] == specified_draws(SOURCE, carry + 6)[carry:]
    assert output["carry"] == carry + 6


def test_every_order_and_every_sample_is_about_equally_likely():
    script, orders, samples = Script(), Counter(), Counter()
    script.chance = SOURCE
    with running(script):
        for _ in range(6000):
            items = [1, 2, 3]
            agentworld.shuffle(items)
            orders[tuple(items)] += 1
            samples[tuple(agentworld.sample([1, 2, 3], 2))] += 1
    for counts, length in ((orders, 3), (samples, 2)):
        assert counts.keys() == set(itertools.permutations([1, 2, 3], length))
        assert all(880 < count < 1120 for count in counts.values())  # four standard deviations


def test_floats_and_integers_follow_the_specified_formulas(dice):
    words = specified_draws(SOURCE, 9)
    first, second, third, fourth = (
        (words[index] % 2**26 * 2**27 + words[index + 1] % 2**27) / 2**53 for index in (0, 2, 5, 7)
    )
    values = ast.literal_eval(evaluate(dice, "random(), uniform(-1, 3), randint(-5, 5), gauss(10, 2)"))
    assert values[:2] == (first, -1 + 4 * second)
    assert values[3] == pytest.approx(10 + 2 * math.sqrt(-2 * math.log(1 - third)) * math.cos(math.tau * fourth))


def test_the_distributions_have_their_shapes_and_bounds():
    script = Script()
    script.chance = SOURCE
    with running(script):
        assert {agentworld.randint(-1, 2) for _ in range(200)} == {-1, 0, 1, 2}
        for draw, cumulative in (
            (agentworld.random, lambda x: x),
            (lambda: agentworld.uniform(5, -3), lambda x: (x + 3) / 8),
            (lambda: agentworld.gauss(10, 2), statistics.NormalDist(10, 2).cdf),
        ):
            shares = sorted(cumulative(draw()) for _ in range(10_000))
            assert 0 <= shares[0] < shares[-1] < 1
            # This is the Kolmogorov-Smirnov test, at the level 0.001.
            assert max(abs(share - rank / 10_000) for rank, share in enumerate(shares)) < 0.0195


def test_many_floats_have_the_same_bits_in_all_modes_of_a_world(tmp_path):
    (path := tmp_path / "x.py").write_text(
        "from agentworld import *\n@on('x.run')\ndef run(state, action):\n"
        "    return sha256(repr([(random(), uniform(-1, 7), randint(0, 99), gauss(3, 0.7)) for _ in range(3000)]))\n"
    )
    kernel, native, fast, other_seed = (
        World(path, strict=True, **{"seed": 7, **options}).agent("ada").act("x.run").results
        for options in ({}, {"native": True}, {"fast": True}, {"seed": 8, "fast": True})
    )
    assert kernel == native == fast != other_seed


def test_the_top_level_of_a_script_cannot_draw(dice, tmp_path):
    evaluate(dice, AGREEING[0])  # leaves a stream behind in CPython
    source = b"from agentworld import choice\nchoice('ab')\n"
    with pytest.raises(RuntimeError, match="no chance outside of a call"):
        NativeScript(tmp_path / "x.py", source)
    with pytest.raises(InvalidField, match="line 2: RuntimeError: there is no chance outside of a call"):
        scripts.build_script("x.py", source)


@pytest.mark.parametrize(("module", "hint"), [("random", "random, uniform, .* or sample"), ("hashlib", "sha256")])
def test_importing_a_standard_module_names_the_replacement(module, hint):
    with pytest.raises(InvalidField, match=f"import {hint} from agentworld"):
        scripts.build_script("x.py", f"import {module}\n".encode())


OWN_CHOICE, STAR_IMPORT = "def choice(items):\n    return 'own'\n", "from agentworld import *\n"


@pytest.mark.parametrize(("head", "result"), [(STAR_IMPORT + OWN_CHOICE, "own"), (OWN_CHOICE + STAR_IMPORT, "drawn")])
def test_the_later_of_a_definition_and_a_star_import_wins(tmp_path, head, result):
    (tmp_path / "x.py").write_text(head + "@on('x.run')\ndef run(state, action):\n    return choice(['drawn'])\n")
    assert BothInterpreters(tmp_path / "x.py").run({}) == result
