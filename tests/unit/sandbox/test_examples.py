"""The committed example modules load with their manifests and behave as their sources describe."""

import json
import random
import shutil
import subprocess
from pathlib import Path
from typing import Any, cast

import pytest

from agentworld.world import World
from agentworld_client.errors import ActionNotTaken
from agentworld_core.codec import decode_value, encode_value
from agentworld_core.hashing import content_id
from agentworld_core.messages import ActionEnvelope
from agentworld_core.world.modules.sandbox import CallFailed, CallLimits, ModuleCall
from agentworld_sandbox import WasmSandbox

FOLDER = Path(__file__).parents[3] / "examples" / "modules"
NAMES = ("clock", "counter", "dice", "gatekeeper", "market")
MAX_STATE_BYTES = 60 * 1024


class Example:
    """A loaded example module and its current state."""

    def __init__(self, sandbox: WasmSandbox, name: str):
        self.manifest: dict[str, Any] = json.loads((FOLDER / name / "manifest.json").read_text())
        self.code = (FOLDER / name / f"{name}.wasm").read_bytes()
        self.entry = {"reducer": "reduce", "pure": "call"}[self.manifest["kind"]]
        self.sandbox = sandbox
        self.state = b""
        self.fuel_used = 0
        sandbox.check(self.code, (self.entry,))
        sandbox.load(self.manifest["wasm_hash"], self.code)

    def input(self, kind: str, payload: Any, actor: str = "alice", **more: Any) -> bytes:
        action_id = content_id(encode_value([kind, actor]))
        ctx = {
            "v": "wasm-1",
            "module_id": self.manifest["module_id"],
            "trace_id": f"action-{action_id}-{self.manifest['module_id']}",
            "stage": self.manifest["subscriptions"][0].get("stage", "post_event"),
            "time": 7,
            "time_ms": 1_700_000_000_000,
            "origin": {"kind": "action", "id": action_id},
            "limits": self.manifest["limits"],
            "world_config_hash": "0" * 64,
        }
        action = {"action_id": action_id, "actor_id": actor, "kind": kind, "payload": payload}
        given = {"ctx": ctx, "action": encode_value(action), **more}
        return encode_value({**given, "state": self.state} if self.entry == "reduce" else given)

    def call(self, data: bytes) -> Any:
        limits = self.manifest["limits"]
        return self._call_entry(self.entry, data, fuel=limits["max_gas"], output_bytes=limits["max_output_bytes"])

    def _call_entry(self, entry: str, data: bytes, **limits: int) -> Any:
        call_limits = CallLimits(memory_bytes=self.manifest["limits"]["max_mem_bytes"], **limits)
        call = ModuleCall(artifact=self.manifest["wasm_hash"], entry=entry, input=data, limits=call_limits)
        result = self.sandbox.call(call)
        self.fuel_used = result.fuel_used
        return decode_value(result.output)

    def call_as_batch(self, inputs: list[bytes]) -> tuple[list[bytes], int]:
        """Run single-call inputs as one batch, from the state in the first input. Return the outputs and the fuel."""
        given: Any = [decode_value(data) for data in inputs]
        shared = {key: given[0][key] for key in ("ctx", "state") if key in given[0]}
        return self.call_batch(encode_value({**shared, "actions": [item["action"] for item in given]})), self.fuel_used

    def call_batch(self, data: bytes) -> list[bytes]:
        """Call the batch entry and return its outputs."""
        entry = f"{self.entry}_batch"
        self.sandbox.check(self.code, (entry,))
        return cast("list[bytes]", self._call_entry(entry, data, fuel=10_000_000, output_bytes=2**20))

    def act(self, kind: str, payload: Any, actor: str = "alice") -> list[tuple[str, Any]]:
        """Run an action, store the new state, and return the kind and payload of each emitted event."""
        output = self.call(self.input(kind, payload, actor))
        assert set(output) <= {"emits", "new_state", "result"}
        self.state = output.get("new_state", self.state)
        assert len(self.state) <= MAX_STATE_BYTES
        emits = [(item["kind"], item["payload"]) for item in output.get("emits", [])]
        assert len(emits) <= self.manifest["limits"]["max_emits"]
        return emits

    def refusal(self, kind: str, payload: Any, actor: str = "alice") -> str:
        """Return the reason for which the module refuses an action."""
        output = self.call(self.input(kind, payload, actor))
        assert set(output) == {"refuse"}
        return str(output["refuse"])


@pytest.mark.parametrize("name", NAMES)
def test_an_artifact_matches_its_manifest_and_traps_on_a_malformed_input(sandbox, name):
    example = Example(sandbox, name)
    assert example.manifest["wasm_hash"] == content_id(example.code)
    assert example.manifest["interface_version"] == "wasm-1"
    assert example.entry in example.manifest["exports"]
    good = example.input("some.kind", {})
    for data in (b"", b"\xff", b"\xa0", good[:-1], good[:40], encode_value({"ctx": {}}), b"\x9b" + b"\xff" * 8):
        with pytest.raises(CallFailed) as caught:
            example.call(data)
        assert caught.value.reason_code == "trap"


def test_the_counter_adds_to_its_total_and_emits_each_change(sandbox):
    counter = Example(sandbox, "counter")
    assert counter.act("counter.add", {"by": 5}) == [("counter.changed", {"by": 5, "actor": "alice", "total": 5})]
    assert counter.act("counter.add", {"by": -7}, "bob") == [
        ("counter.changed", {"by": -7, "actor": "bob", "total": -2})
    ]
    assert decode_value(counter.state) == [-2, 2]


@pytest.mark.parametrize("by", [None, "5", 1_000_001, -1_000_001, 2**63, -(2**63), [5], {"by": 5}, b"\5", True])
def test_the_counter_refuses_anything_but_a_small_integer(sandbox, by):
    counter = Example(sandbox, "counter")
    refusal = counter.refusal("counter.add", {"by": by, "more": [1, {"x": [b"", None, False]}]})
    assert refusal == "by must be an integer within 1000000 of 0"


def test_the_counter_does_not_overflow(sandbox):
    counter = Example(sandbox, "counter")
    counter.state = encode_value([2**63 - 3, 1])
    assert counter.act("counter.add", {"by": 2})[0][1]["total"] == 2**63 - 1
    assert counter.refusal("counter.add", {"by": 1}) == "the total would be too large"


def some_actions(name: str, generator: random.Random) -> tuple[str, Any]:
    """Return the kind and payload of a random action. The choices cover all code paths of the module."""
    number = generator.choice((0, 1, -1, 7, 999_999, 10**6 + 1, 2**62))
    if name == "counter":
        return generator.choice((("counter.add", {"by": number}), ("counter.add", {"by": "x" * 99}), ("counter.x", {})))
    text = "x" * generator.choice((0, 64, 280, 281))
    return generator.choice((
        ("agent.move", {"to": [number, -number]}),
        ("message.send", {"to": "bob", "body": text}),
        ("message.send", {"to": "bob", "body": None}),
        ("object.create", {"object_id": "lamp", "data": {"text": text}}),
        ("mailbox.clear", {"up_to": 3}),
    ))  # fmt: skip


@pytest.mark.parametrize("name", ["counter", "gatekeeper"])
@pytest.mark.parametrize("count", [1, 2, 23, 24, 300])
def test_a_batch_gives_the_same_outputs_as_single_calls_with_less_fuel(sandbox, name, count):
    example, generator = Example(sandbox, name), random.Random(count)
    first = example.state = encode_value([2**63 - 3, 1]) if name == "counter" and count == 23 else b""
    inputs, outputs, fuel = [], [], 0
    for number in range(count):
        inputs.append(example.input(*some_actions(name, generator), f"agent-{number}"))
        output = example.call(inputs[-1])
        outputs.append(encode_value(output))
        fuel += example.fuel_used
        example.state = output.get("new_state", example.state)
    assert decode_value(inputs[0]).get("state", b"") == first  # type: ignore[union-attr]
    answers, used = example.call_as_batch(inputs)
    assert answers == outputs
    assert count < 3 or used < fuel * 0.7


@pytest.mark.parametrize("name", ["counter", "gatekeeper"])
def test_a_malformed_batch_traps(sandbox, name):
    example = Example(sandbox, name)
    good: Any = decode_value(example.input(*some_actions(name, random.Random(1))))
    for items in ({}, {"actions": 1}, {"actions": [1]}, {"events": [b""]}, {"actions": [b"\xa0"]}):
        given: Any = {"ctx": {}, **items}
        with pytest.raises(CallFailed) as caught:
            example.call_batch(encode_value(given))
        assert caught.value.reason_code == "trap"
    assert example.call_batch(encode_value({"ctx": good["ctx"], "actions": []})) == []


UNTIDY = """
#include "agentworld.h"
static aw_output add(const aw_input *input) {
  aw_output output = {0};
  int64_t total = 0, by = 0;
  aw_reader state = aw_read(input->state);
  if (input->state.size) total = aw_int(&state);
  aw_find_int(input->payload, AW_TEXT("by"), 0, 1000, &by);
  output.changed = true;
  aw_put_int(&output.state, total + by);
  if (by > 1) aw_remove(AW_TEXT("adam"), AW_TEXT("")), aw_remove(AW_TEXT("eve"), AW_TEXT("first"));
  if (by == 2) aw_remove(AW_TEXT("eve"), AW_TEXT("last")), aw_remove(AW_TEXT("bob"), AW_TEXT("too"));
  if (by > 9) aw_refuse(&output, AW_TEXT("too much"));
  return output;
}
AW_ENTRIES(reduce, reduce_batch, add)
"""


@pytest.mark.skipif(shutil.which("clang-19") is None, reason="needs `apt-get install clang-19 lld-19`")
def test_the_c_sdk_reverts_the_state_changes_of_a_refused_batch_item(sandbox, tmp_path):
    (tmp_path / "untidy.c").write_text(UNTIDY)
    flags = ("--target=wasm32", "-Os", "-ffreestanding", "-fno-builtin", "-nostdlib", "-Wl,--no-entry,--stack-first")
    files = ("-o", tmp_path / "untidy.wasm", tmp_path / "untidy.c")
    subprocess.run(["clang-19", *flags, f"-I{FOLDER / 'sdk'}", *files], check=True)
    example = Example(sandbox, "counter")
    example.code = (tmp_path / "untidy.wasm").read_bytes()
    example.manifest["wasm_hash"] = content_id(example.code)
    sandbox.load(example.manifest["wasm_hash"], example.code)
    answers, _ = example.call_as_batch([example.input("x.add", {"by": by}) for by in (1, 50, 0, 2)])
    assert [decode_value(answer) for answer in answers] == [
        {"new_state": encode_value(1)},
        {"refuse": "too much"},
        {"new_state": encode_value(1)},
        {"new_state": encode_value(3), "remove": {"adam": "", "bob": "too", "eve": "last"}},
    ]


def decision(sandbox: WasmSandbox, kind: str, payload: Any) -> dict[str, Any]:
    gatekeeper = Example(sandbox, "gatekeeper")
    ((emitted, decided),) = gatekeeper.act(kind, payload)
    assert emitted == "rule.decision"
    given: Any = decode_value(gatekeeper.input(kind, payload))
    assert decided["action_id"] == given["ctx"]["origin"]["id"]
    assert isinstance(decided, dict)
    return decided


@pytest.mark.parametrize(
    ("kind", "payload", "cost"),
    [
        ("agent.move", {"to": [1000, -1000]}, {"electricity": 1}),
        ("object.create", {"object_id": "chair", "data": {"legs": 4}}, {"hardware": 5}),
        ("mailbox.clear", {"up_to": 3}, {}),
        ("message.send", {"to": "bob", "body": ""}, {}),
        ("message.send", {"to": "bob", "body": "x"}, {"data": 1}),
        ("message.send", {"to": "bob", "body": "x" * 64}, {"data": 1}),
        ("message.send", {"to": "bob", "body": "ü" * 33}, {"data": 2}),
        ("message.send", {"to": "bob", "body": "x" * 280}, {"data": 5}),
    ],
)
def test_the_gatekeeper_allows_actions_and_sets_their_cost(sandbox, kind, payload, cost):
    decided = decision(sandbox, kind, payload)
    assert (decided["verdict"], decided["cost"], "override_action" in decided) == ("allow", cost, False)


def test_the_gatekeeper_clamps_a_move_to_the_border(sandbox):
    decided = decision(sandbox, "agent.move", {"to": [2**53 - 1, -1001]})
    assert decided["verdict"] == "modify"
    assert decided["override_action"] == {"kind": "agent.move", "payload": {"to": [1000, -1000]}}


def test_the_gatekeeper_refuses_a_message_that_is_too_long_or_not_text(sandbox):
    for body, reason in (("x" * 281, "a message may have 280 bytes"), ({"x": 1}, "a message must be text")):
        assert Example(sandbox, "gatekeeper").refusal("message.send", {"to": "bob", "body": body}) == reason


class Market:
    """A world with the market module, which the named agents have joined."""

    def __init__(self, *names: str):
        self.world = World([FOLDER / "market" / "market.wasm"])
        self.agents = {agent.id: agent for agent in self.world.agents(names)}
        assert all(receipt.ok for receipt in self.world.step([self.action(name, "market.join") for name in names]))

    def action(self, name: str, kind: str, **payload: Any) -> ActionEnvelope:
        return self.agents[name].action(kind, **payload)

    def do(self, name: str, kind: str, **payload: Any) -> str:
        """Run an action and return its result, such as an order id, or the reason for its refusal."""
        (receipt,) = self.world.step([self.action(name, kind, **payload)])
        return (
            str((receipt.results or {}).get("market", ""))
            if receipt.ok
            else receipt.message.removeprefix("market refuses it: ")
        )

    def books(self) -> tuple[dict[str, tuple[int, int]], list[tuple[str, str, int, int]]]:
        """Return (coins, goods) by agent, and (side, agent, price, amount) for each open order."""
        accounts: Any = self.world.rows("market", "accounts")
        orders: Any = [(side, row) for side in ("sells", "buys") for row in self.world.rows("market", side).values()]
        return (
            {agent: (row["coins"], row["goods"]) for agent, row in accounts.items()},
            [(side, row["agent"], row["price"], row["amount"]) for side, row in orders],
        )


def test_the_market_matches_orders_by_price_and_then_by_age():
    market = Market("alice", "bob", "carol", "dave")
    for name, price in (("alice", 5), ("bob", 4), ("carol", 4)):
        market.do(name, "market.sell", amount=10, price=price)
    market.do("dave", "market.buy", amount=25, price=5)
    trades = [(event.data["seller"], event.data["price"]) for event in market.world.events("market.traded")]
    assert trades == [("bob", 4), ("carol", 4), ("alice", 5)]
    accounts, orders = market.books()
    assert accounts == {"alice": (1025, 90), "bob": (1040, 90), "carol": (1040, 90), "dave": (895, 125)}
    assert orders == [("sells", "alice", 5, 5)]
    for name, price in (("alice", 2), ("bob", 3), ("carol", 3)):
        market.do(name, "market.buy", amount=10, price=price)
    market.do("dave", "market.sell", amount=25, price=2)
    trades = [(event.data["buyer"], event.data["price"]) for event in market.world.events("market.traded")[3:]]
    assert trades == [("bob", 3), ("carol", 3), ("alice", 2)]


def test_the_market_reserves_the_funds_of_an_order_and_refunds_them_on_cancel():
    market = Market("alice", "bob")
    order = market.do("alice", "market.buy", amount=100, price=10)
    assert market.do("alice", "market.buy", amount=1, price=1) == "has not so many coins"
    market.do("bob", "market.sell", amount=30, price=8)
    assert market.books()[0] == {"alice": (0, 130), "bob": (1300, 70)}
    for wrong in (order, "", "buys", "accounts/bob", "x" * 200):
        assert market.do("bob", "market.cancel", order=wrong) == "has no such order"
    market.do("alice", "market.cancel", order=order)
    assert market.books() == ({"alice": (700, 130), "bob": (1300, 70)}, [])


@pytest.mark.parametrize(
    ("kind", "payload", "actor", "reason"),
    [
        ("market.join", {}, "alice", "has joined before"),
        ("market.sell", {"amount": 1, "price": 1}, "mallory", "has not joined"),
        ("market.sell", {"amount": 101, "price": 1}, "alice", "has not so many goods"),
        ("market.sell", {"amount": 0, "price": 1}, "alice", "amount and price"),
        ("market.sell", {"amount": 1, "price": -1}, "alice", "amount and price"),
        ("market.buy", {"amount": 2**52, "price": 2**52}, "alice", "amount and price"),
        ("market.buy", {"amount": 1_000_000, "price": 1_000_000}, "alice", "has not so many coins"),
        ("market.buy", {}, "alice", "amount and price"),
        ("market.cancel", {"order": 0}, "alice", "name of an order"),
    ],
)
def test_the_market_refuses_an_invalid_action_and_changes_nothing(kind, payload, actor, reason):
    market = Market("alice")
    market.agents["mallory"] = market.world.agent("mallory")
    before = market.books()
    assert reason in market.do(actor, kind, **payload)
    assert market.books() == before


@pytest.mark.parametrize("seed", range(3))
def test_the_market_conserves_coins_and_goods(seed):
    print(f"seed {seed}")
    generator = random.Random(seed)
    names = [f"agent-{number}" for number in range(12)]
    market, placed = Market(*names), ["none"]
    for _ in range(150):
        kind = generator.choice(("market.sell", "market.sell", "market.buy", "market.buy", "market.cancel"))
        payload: dict[str, Any] = {"amount": generator.randint(1, 20), "price": generator.randint(1, 12)}
        if kind == "market.cancel":
            payload = {"order": generator.choice(placed)}
        placed.append(market.do(generator.choice(names), kind, **payload))
        accounts, orders = market.books()
        held = [(0, amount) if side == "sells" else (price * amount, 0) for side, _, price, amount in orders]
        everything = [*accounts.values(), *held]
        assert sum(coins for coins, _ in everything) == 12_000
        assert sum(goods for _, goods in everything) == 1_200
        assert all(coins >= 0 and goods >= 0 for coins, goods in everything)
        asks = [(price, agent) for side, agent, price, _ in orders if side == "sells"]
        bids = [(price, agent) for side, agent, price, _ in orders if side == "buys"]
        assert not [1 for ask, seller in asks for bid, buyer in bids if bid >= ask and seller != buyer]


@pytest.mark.parametrize(("first", "then", "left"), [("sell", "buy", (968, 131)), ("buy", "sell", (1031, 68))])
def test_the_market_matches_one_order_with_at_most_32_others(first, then, left):
    names = [f"{number:03}-{'x' * 59}" for number in range(40)]
    market = Market(*names)
    market.world.step([market.action(name, f"market.{first}", amount=1, price=1) for name in names])
    market.do(names[0], f"market.{then}", amount=40, price=1)
    assert [
        event.data["seller" if first == "sell" else "buyer"] for event in market.world.events("market.traded")
    ] == names[1:33]
    accounts, orders = market.books()
    assert (accounts[names[0]], len(orders)) == (left, 8)


def test_the_typescript_purse_pays_only_nearby_agents_and_ranks_the_richest():
    world = World([FOLDER / "typescript" / "purse.wasm"], strict=False)
    ada, bob, eve = world.agent("ada"), world.agent("bob", 3, 4), world.agent("eve", 4, 4)
    for _ in range(2):
        ada.act("purse.pay", to="bob", amount=30)
    bob.act("purse.pay", to="eve", amount=1)
    assert world.rows("purse", "coins") == {"ada": 40, "bob": 159, "eve": 101}
    assert eve.act("purse.richest").results == {"purse": [["bob", 159], ["eve", 101], ["ada", 40]]}
    for payload, reason in (
        ({"to": "eve", "amount": 1}, "is too far away"),
        ({"to": "ada", "amount": 1}, "nobody else"),
        ({"to": "nobody", "amount": 1}, "nobody else"),
        ({"to": "bob", "amount": 41}, "not so many coins"),
        ({"amount": 1}, "to whom"),
    ):
        with pytest.raises(ActionNotTaken, match=reason):
            ada.act("purse.pay", **payload)


def test_the_typescript_purse_finds_the_ten_richest_among_many_agents():
    world = World([FOLDER / "typescript" / "purse.wasm"])
    bank, *others = world.agents(["bank", *(f"agent-{number:03}" for number in range(100))], 7, 7)
    world.step([agent.action("purse.pay", to="bank", amount=1 + number % 50) for number, agent in enumerate(others)])
    richest = bank.act("purse.richest").results["purse"]
    assert [coins for _, coins in richest] == [100 + 2 * sum(range(51)), 99, 99, 98, 98, 97, 97, 96, 96, 95]
