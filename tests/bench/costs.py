"""What a node and a short command cost, beside what they may cost.

The nodes are validators on loopback, as in the comparisons with other software.
"""

from __future__ import annotations

import dataclasses
import itertools
import random
import resource
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence

from agentworld.modules import read_module
from agentworld_client.submit import Agent
from agentworld_core.codec import decode, encode
from agentworld_core.ledger.chain import ChainState
from agentworld_core.ledger.genesis import chain_from_genesis
from agentworld_core.ledger.validate import replay_bundle
from agentworld_core.messages import ActionEnvelope, BlockBundle
from agentworld_core.planning.cluster import NEW_WORLD
from agentworld_sandbox import WasmSandbox
from tests.bench.harness import Case, Setting, cpu
from tests.bench.material import VALIDATOR, agent_signer, moves, next_block, populated
from tests.bench.processes import cpu_seconds, memory_mib
from tests.bench.rows import AT_ONCE, RULES
from tests.bench.validators import ACTORS, Validators
from tests.unit.node.material import WORLD, make_genesis

VALIDATORS = 4
CALM_RATE = 8
"""So few actions a second that each has a block of its own."""
BUSY_RATE = 40
REPLAYED, REPEATS, ROWS = 100, 20, 2_000
_numbers = itertools.count()


def cases(setting: Setting) -> Iterator[Case]:
    """Yields the costs of nodes that run, of their start, and of two commands."""
    yield from _commits(setting)
    yield from _latencies(setting)
    yield from _starts(setting)
    with _world(setting, count=1) as world:
        key = str(setting.folder / "key.pem")
        for words in (["keys", "generate", "--force", key], ["head", "--gateway", world.urls[0]]):
            yield _at_most(0.3, f"processor time of `agentworld {words[0]}`", lambda words=words: _command(words))  # type: ignore[misc]


def replays(setting: Setting) -> Iterator[Case]:
    """Yields what it costs to execute an action again, without rules and with."""
    count, script = setting.size(REPLAYED, 4), setting.folder / "town.py"
    script.write_text(RULES, encoding="utf-8")
    genesis = make_genesis((VALIDATOR,), NEW_WORLD, modules=[read_module(script)])
    people = [Agent(agent_signer(f"p{n}"), world_id=WORLD, actor_id=f"p{n}") for n in range(count)]
    chain = chain_from_genesis(genesis, sandbox=WasmSandbox())
    fills = [{"first": first, "end": first + AT_ONCE} for first in range(0, ROWS, AT_ONCE)]
    for actions in (
        [one.act("agent.register", {"position": [0, 0]}) for one in people],
        [people[0].act("town.fill", fill) for fill in fills],
    ):
        bundle, execution = next_block(chain, actions)
        chain = execution.chain_after(bundle.block)
    dice = random.Random(1)
    trades = [one.act("town.trade", {"who": [f"p{n:07}" for n in dice.sample(range(ROWS), 3)]}) for one in people]
    plain = populated(chain_from_genesis(make_genesis((VALIDATOR,), NEW_WORLD)), 0, actors=count)
    yield _replay(0.00004, "a plain action", plain, moves(count, actors=count))
    yield _replay(0.0002, "an action whose rule changes 3 rows", chain, trades)


def _replay(limit: float, what: str, chain: ChainState, actions: Sequence[ActionEnvelope]) -> Case:
    bundle, execution = next_block(chain, actions)
    assert all(receipt.ok for receipt in execution.receipts)

    def replay() -> float:
        # Each is read anew, so that nothing is known of it but that its signatures are right.
        bundles = [decode(BlockBundle, encode(bundle)) for _ in range(REPEATS)]
        return cpu(
            lambda: [replay_bundle(chain, one, verified=bool).block for one in bundles], items=REPEATS * len(actions)
        )

    case = _at_most(limit, f"{what}, {len(actions)} in a block, beside its signature", replay)
    return dataclasses.replace(case, id="replay")


def _commits(setting: Setting) -> Iterator[Case]:
    seconds, sent = setting.size(20, 1), setting.size(160, 4)
    with _world(setting, count=VALIDATORS) as world:
        _settle(setting)
        resting: list[float] = []

        def idle() -> float:
            before = cpu_seconds(world.pids)
            time.sleep(seconds)
            resting.append((cpu_seconds(world.pids) - before) / VALIDATORS / seconds)
            return resting[-1]

        def commit() -> float:
            run = world.load(sent, chunk=1, in_flight=16, rate=CALM_RATE)
            return run.cpu_cost / VALIDATORS - min(resting) * run.seconds / sent

        yield _at_most(0.005, "processor time of an idle node in a second", idle)
        yield _at_most(0.005, f"processor time of a commit, each of {VALIDATORS}", commit)


def _latencies(setting: Setting) -> Iterator[Case]:
    slowest: list[float] = []
    with _world(setting, count=VALIDATORS, interval_ms=50) as world:
        _settle(setting)

        def median() -> float:
            run = world.load(setting.size(800, 8), chunk=1, in_flight=16, rate=BUSY_RATE)
            slowest.append(run.latency(0.99))
            return run.latency(0.5)

        yield _at_most(0.06, f"latency p50 at {BUSY_RATE} actions a second, 50 ms apart", median)
    yield _at_most(0.15, "latency p99 of the same", _again(slowest))


def _starts(setting: Setting) -> Iterator[Case]:
    sizes: list[float] = []

    def start() -> float:
        with _world(setting, count=1) as world:
            sizes.append(memory_mib(world.pids[0]))
            return cpu_seconds(world.pids)

    yield _at_most(1.0, f"processor time of a node until it has taken {ACTORS} actions", start)
    yield _at_most(80.0, "memory of the same", _again(sizes), unit="MiB")


def _at_most(limit: float, case: str, ours: Callable[[], float], *, unit: str = "s") -> Case:
    peer = "what it may be"
    return Case(id="costs", case=case, peer=peer, ours=ours, theirs=lambda: limit, goal=1.0, kind="cost", unit=unit)


def _again(found: list[float]) -> Callable[[], float]:
    """Returns what the runs of the case before have found, one after the other."""
    return itertools.cycle(list(found)).__next__


def _world(setting: Setting, *, count: int, interval_ms: int = 0) -> Validators:
    parameters = dataclasses.replace(NEW_WORLD, block_interval_ms=interval_ms)
    return Validators(setting.folder / f"costs-{next(_numbers)}", count=count, parameters=parameters)


def _settle(setting: Setting) -> None:
    """Waits until nodes have found each other and said what they have, which they do once."""
    time.sleep(setting.size(40, 0))


def _command(words: Sequence[str]) -> float:
    def spent() -> float:
        used = resource.getrusage(resource.RUSAGE_CHILDREN)
        return used.ru_utime + used.ru_stime

    before = spent()
    subprocess.run([sys.executable, "-m", "agentworld_node", *words], check=True, capture_output=True)
    return spent() - before
