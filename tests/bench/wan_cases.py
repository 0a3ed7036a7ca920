"""Four validators with the defaults of a new World, on the emulated network of tests/wan.

Clients reach every validator without delay. Each case ends by checking that all validators have the same chain, with
every action exactly once.
"""

from __future__ import annotations

import asyncio
import fcntl
import itertools
import json
import re
import socket
import time
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any
from urllib.parse import urlsplit

from agentworld_client.gateway import GatewayClient
from agentworld_core.codec import encode
from agentworld_core.messages import ActionEnvelope, BlockBundle
from agentworld_core.planning.topology import NEW_WORLD
from tests.bench.cometbft_peer import CometBft
from tests.bench.consensus import PEER, QUIET_RATE, VALIDATORS, load_steadily, steady_seconds
from tests.bench.processes import LoadRun
from tests.bench.report import LATENCY, Result
from tests.bench.rounds import alternate, compare_latency, compare_rates
from tests.bench.validators import PROBE_SECONDS, Validators
from tests.bench.workloads import LARGE_ACTION_BYTES, LARGE_AGENTS, PLAIN_AGENTS, large_actions, plain_actions
from tests.integration.blackbox.machines import Host
from tests.waiting import wait_until
from tests.wan.network import CUT, Network, Shape, create_hosts
from tests.wan.transfer import time_transfer

MISSED_BYTES = 6_000_000
BURST_ACTIONS = 4_000
NEEDED_BYTES_PER_ACTION = 1_750
"""An action of about 280 bytes goes to three peers twice, as gossip and in a block, with some bytes for headers."""
BATCH = 256
POLL_SECONDS = 0.2
QUIET_BYTES_PER_SECOND = 20_000
"""Validators that have nothing to send stay below this rate."""


@dataclass(frozen=True, kw_only=True)
class Trial:
    """The settings of one run of a case."""

    title: str
    folder: Path
    shape: Shape
    leaseless: bool
    quick: bool

    def report(self, figure: str, ours: float, **fields: Any) -> Result:
        return Result(id="wan", case=f"{self.title}: {figure}", ours=ours, **fields)

    def report_cost(self, figure: str, ours: float, *, theirs: float, at_most: float | None, **fields: Any) -> Result:
        """Return a result for which less is better. Its goal is ``at_most`` times ``theirs``."""
        return self.report(figure, ours, theirs=theirs, ratios=[theirs / ours], goal=at_most and 1 / at_most, **fields)


class StartingGate:
    """Keeps the cases of a stage from disturbing each other with their work for the CPU.

    Each case holds a shared lock while it sets up its world. The exclusive lock is therefore free only when all are
    ready, and the cases then start one after the other. The kernel releases the lock of a case that has failed.
    """

    def __init__(self, stack: ExitStack, path: Path):
        self._file = stack.enter_context(path.open("ab"))
        fcntl.flock(self._file, fcntl.LOCK_SH)

    @contextmanager
    def take_turn(self) -> Iterator[None]:
        fcntl.flock(self._file, fcntl.LOCK_UN)
        fcntl.flock(self._file, fcntl.LOCK_EX)
        yield
        fcntl.flock(self._file, fcntl.LOCK_UN)

    def wait_for_all(self) -> None:
        with self.take_turn():
            return


@contextmanager
def open_network(trial: Trial, hosts: int) -> Iterator[Network]:
    with Network(create_hosts(hosts), trial.folder) as network:
        yield network
        lateness_ms = network.mean_lateness_seconds() * 1e3
        print(f"  {trial.folder.name}: the emulator was late by {lateness_ms:.1f} ms on average", flush=True)


def create_world(
    folder: Path, hosts: Sequence[Host], *, leaseless: bool, actions: Iterable[ActionEnvelope]
) -> Validators:
    parameters = replace(NEW_WORLD, leaseless=leaseless)
    return Validators(folder, count=VALIDATORS, actions=actions, parameters=parameters, hosts=hosts)


@contextmanager
def running(
    trial: Trial, actions: Iterable[ActionEnvelope], *, spare_hosts: int = 0
) -> Iterator[tuple[Validators, Network, StartingGate]]:
    """Start a world on perfect links, and verify its chain at the end."""
    with ExitStack() as stack:
        gate = StartingGate(stack, trial.folder.with_name("gate.lock"))
        network = stack.enter_context(open_network(trial, VALIDATORS + spare_hosts))
        hosts = network.hosts[:VALIDATORS]
        world = create_world(trial.folder / "world", hosts, leaseless=trial.leaseless, actions=actions)
        with world:
            yield world, network, gate
            wait_until(lambda: len(set(world.heights())) == 1, "all validators have the last block", pause=POLL_SECONDS)
            world.verify()


def choose_roles(world: Validators, trial: Trial) -> tuple[str, int]:
    """Return the URL of the leader and the number of a follower. Without a lease, any two validators will do.

    A new world may have no leader yet, so commit an action first.
    """
    leader = 0 if trial.leaseless else world.leader()
    return world.urls[leader], (leader + 1) % VALIDATORS


def read_blocks_after(world: Validators, height: int) -> list[BlockBundle]:
    async def read() -> list[BlockBundle]:
        return [bundle async for bundle in world.read_blocks(height + 1, min(world.heights()))]

    return asyncio.run(read())


def commit_serially(world: Validators, count: int, *, url: str) -> LoadRun:
    """Submit each action as soon as the one before it is committed, so that each has a block of its own."""
    return world.load(count, per_request=1, in_flight=1, urls=[url])


def catch_up(trial: Trial) -> list[Result]:
    """Stop a follower, commit 6 MB in blocks of 450 kB, and start it again behind the slow links.

    The time runs from the opening of its HTTP port to its last block. Meanwhile, a spare host downloads as many
    bytes from each of the four hosts with plain TCP, over links of its own. Random loss makes these times vary, so
    their median counts.
    """
    with running(trial, large_actions(), spare_hosts=1) as (world, network, gate):
        world.load(LARGE_AGENTS)
        url, returning = choose_roles(world, trial)
        height_before = min(world.heights())
        world.stop(returning)
        count = LARGE_AGENTS if trial.quick else MISSED_BYTES // LARGE_ACTION_BYTES
        world.load(count, per_request=LARGE_AGENTS, in_flight=1, urls=[url])
        missed = read_blocks_after(world, height_before)
        download = partial(time_transfer, target=network.hosts[-1], size=sum(len(encode(block)) for block in missed))
        network.shape(trial.shape)
        with gate.take_turn():
            world.start(returning)
            wait_until(lambda: _is_listening(world.urls[returning]), "the validator listens")
            started = time.monotonic()
        with ThreadPoolExecutor(VALIDATORS) as threads:
            downloads = threads.map(download, world.hosts)
            has_last_block = partial(_has_block, world, world.urls[returning], missed[-1].block.height)
            wait_until(has_last_block, "the validator has caught up", pause=POLL_SECONDS)
            seconds = time.monotonic() - started
            plain_seconds = median(downloads)
    comparison = {"peer": "one plain TCP transfer", "theirs": plain_seconds, "quantity": "time", "at_most": 1.5}
    return [trial.report_cost("time to catch up", seconds, unit="s", **comparison)]


def _is_listening(url: str) -> bool:
    address = urlsplit(url)
    with socket.socket() as probe:
        return probe.connect_ex((address.hostname, address.port)) == 0


def _has_block(world: Validators, url: str, height: int) -> bool:
    try:
        return json.loads(world.get(url, "/v1/status", seconds=PROBE_SECONDS))["head"]["height"] >= height
    except OSError:  # the node is still loading its data
        return False


def commit_burst(trial: Trial, *, goal: float, max_leader_changes: int | None) -> list[Result]:
    """Submit 4,000 moves at once, a quarter to each validator, and wait until all validators have committed them.

    Twenty single actions come first on a lossy link, so that TCP has seen some loss. The bytes are those of all IP
    packets between the validators, until the links are quiet again. Without a lease, validators take turns anyway, so
    failed rounds are counted instead of leader changes.

    The bytes include lost packets. They are compared with sending each action to three peers, as gossip and in a block,
    which takes 7 MB.
    """
    count, warm_up = (BATCH, 1) if trial.quick else (BURST_ACTIONS, 20 if trial.shape.loss_percent else 3)
    registered = VALIDATORS if trial.quick else PLAIN_AGENTS
    with running(trial, plain_actions()) as (world, network, gate):
        world.load(registered)
        network.shape(trial.shape)
        commit_serially(world, warm_up, url=world.urls[0])
        height_before, total = min(world.heights()), registered + warm_up + count
        batches = [world.take_actions(min(BATCH, count - first)) for first in range(0, count, BATCH)]
        with gate.take_turn():
            bytes_before, started = network.sent_bytes(), time.monotonic()
            answers = asyncio.run(_submit(world, batches))
        assert not (refusals := [answer for answer in answers if "error" in answer]), f"refused: {refusals[-1]}"
        wait_until(
            lambda: all(_count_committed(world, url) >= total for url in world.urls),
            "all validators have committed the burst",
            pause=POLL_SECONDS,
        )
        seconds = time.monotonic() - started
        _wait_until_quiet(network)
        sent_bytes = network.sent_bytes() - bytes_before
        # A gateway answers a repeated action with its receipt.
        failures = [receipt for receipt in asyncio.run(_submit(world, batches)) if not receipt.get("ok")]
        assert not failures, f"{len(failures)} actions did not succeed; the last: {failures[-1]}"
        blocks = read_blocks_after(world, height_before - 1)
    needed = {"peer": "sending each action to each peer twice", "theirs": count * NEEDED_BYTES_PER_ACTION / 1e6}
    if trial.leaseless:
        disruptions = sum(bundle.certificate.attempt for bundle in blocks[1:])
        figure = "failed rounds"
    else:
        leaders = [(bundle.block.term, bundle.block.proposer_id) for bundle in blocks]
        disruptions = sum(1 for before, after in itertools.pairwise(leaders) if before != after)
        figure = "leader changes"
    return [
        trial.report("time to commit all", seconds, unit="s"),
        trial.report_cost("bytes sent", sent_bytes / 1e6, unit="MB", quantity="bytes", at_most=goal, **needed),
        trial.report(figure, disruptions, unit="in the burst", limit=max_leader_changes),
    ]


async def _submit(world: Validators, batches: Sequence[Sequence[ActionEnvelope]]) -> list[dict[str, Any]]:
    """Send the batches to the validators in turn, without waiting for commits. Return the answer for each action."""

    async def submit_share(number: int) -> list[dict[str, Any]]:
        async with GatewayClient(world.urls[number], credentials=world.credentials) as client:
            return [answer for batch in batches[number::VALIDATORS] for answer in await client.submit(batch)]

    return list(itertools.chain(*await asyncio.gather(*map(submit_share, range(VALIDATORS)))))


def _count_committed(world: Validators, url: str) -> int:
    metrics = world.monitor(url, "/metrics")
    return int(float(re.search(rb"(?m)^agentworld_actions_committed_total (\S+)$", metrics)[1]))


def _wait_until_quiet(network: Network) -> None:
    """Wait for a second with little traffic. Copies that are still queued after the last commit cost bytes too."""
    totals: list[int] = []

    def was_quiet() -> bool:
        totals.append(network.sent_bytes())
        return len(totals) > 1 and totals[-1] - totals[-2] < QUIET_BYTES_PER_SECOND

    wait_until(was_quiet, "the links are quiet", pause=1)


def time_commits(trial: Trial) -> list[Result]:
    """Submit one action a second to one validator for 16 s, and compare the median time to its receipt with the limit.

    At the leader, the proposal and two votes each take a one-way delay. Without a lease, the action first travels to
    the validator whose turn it is.
    """
    with running(trial, plain_actions()) as (world, network, gate):
        network.shape(trial.shape)
        world.load(VALIDATORS, per_request=1)
        url, _ = choose_roles(world, trial)
        gate.wait_for_all()
        run = world.load(2 if trial.quick else 16, per_request=1, in_flight=4, rate=1, urls=[url])
    one_way_seconds = trial.shape.round_trip_ms / 2000
    if trial.leaseless:
        figure, limit = (
            "p50 commit time",
            {"peer": "four one-way delays", "theirs": 4 * one_way_seconds, "at_most": None},
        )
    else:
        figure = "p50 commit time at the leader"
        limit = {"peer": "three one-way delays", "theirs": 3 * one_way_seconds, "at_most": 1.2}
    return [trial.report_cost(figure, run.latency(0.5), unit="s", quantity=LATENCY, **limit)]


def lose_validator(trial: Trial) -> list[Result]:
    """Compare the rate of a serial client over 32 blocks, before and after a follower's links drop all packets.

    The first 10 s of the absence are not timed, because nothing distinguishes them from a short delay.
    """
    count, unnoticed_seconds = (4, 0) if trial.quick else (32, 10)
    with running(trial, plain_actions()) as (world, network, gate):
        network.shape(trial.shape)
        world.load(VALIDATORS, per_request=1)
        url, absent = choose_roles(world, trial)
        gate.wait_for_all()
        all_present = commit_serially(world, count, url=url)
        network.shape(CUT, [world.hosts[absent]])
        world.absent.add(absent)
        noticed_at = time.monotonic() + unnoticed_seconds
        while time.monotonic() < noticed_at:
            commit_serially(world, 1, url=url)
        one_absent = commit_serially(world, count, url=url)
        network.shape(trial.shape)
        world.absent.clear()
    comparison = {
        "peer": "all four present",
        "theirs": all_present.rate,
        "ratios": [one_absent.rate / all_present.rate],
    }
    return [trial.report("blocks for a serial client", one_absent.rate, unit="blocks/s", goal=0.8, **comparison)]


def compare_with_cometbft(trial: Trial) -> list[Result]:
    """Compare latency and the highest rate, with a lease and without, in three rounds. Each side has its own hosts.

    The steady load is that of the subject ``cometbft``. For the highest rate, the peer gets 18,000 transactions in
    three bursts, and its senders do not wait for commits. We get 18,432 actions in requests of 256 over 32 connections.
    With fewer actions in flight, the round trip would limit the rate, and not the validators.
    """
    rounds, actions, peer_rate, peer_seconds = (1, BATCH, 64, 1) if trial.quick else (3, 18_432, 1_500, 3)
    with ExitStack() as stack:
        network = stack.enter_context(open_network(trial, 3 * VALIDATORS))
        hosts = [network.hosts[first : first + VALIDATORS] for first in range(0, len(network.hosts), VALIDATORS)]
        worlds = {
            "with a lease": create_world(trial.folder / "lease", hosts[0], leaseless=False, actions=plain_actions()),
            "without a lease": create_world(trial.folder / "turns", hosts[1], leaseless=True, actions=plain_actions()),
        }
        network.shape(trial.shape)
        peer = stack.enter_context(CometBft(trial.folder / "cometbft", validators=VALIDATORS, hosts=hosts[2]))
        for world in worlds.values():
            stack.enter_context(world).load(PLAIN_AGENTS)
        # The peer runs between our two worlds, so that the two runs of each ratio are close in time.
        first, second = [(name, partial(world.load, actions, in_flight=8)) for name, world in worlds.items()]
        full = alternate(dict([first, (PEER, partial(peer.load, peer_rate, peer_seconds)), second]), rounds)
        first, second = [
            (name, partial(load_steadily, world, QUIET_RATE, quick=trial.quick, socket=True))
            for name, world in worlds.items()
        ]
        peer_load = partial(peer.load_steadily, QUIET_RATE, steady_seconds(trial.quick))
        steady = alternate(dict([first, (PEER, peer_load), second]), rounds)
        for side in (*worlds.values(), peer):
            side.verify()
        print(f"  {PEER} had {peer.count_failed_rounds()} failed rounds", flush=True)
    shared = {"id": "wan", "peer": f"a tuned {PEER}", "goal": 1.0}
    results = []
    for name in worlds:
        latency = f"{trial.title}: p50 latency at a steady {QUIET_RATE} actions/s, {name}"
        rate = f"{trial.title}: highest rate in batches of {BATCH}, {name}"
        results.append(compare_latency(steady[name], steady[PEER], case=latency, **shared))
        results.append(compare_rates(full[name], full[PEER], case=rate, **shared))
    return results
