"""Four validators against those of an earlier release: the cost of a quiet world, and the rate of Python agents."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path

from tests.bench import release_peer
from tests.bench.agents import AgentProcess
from tests.bench.consensus import QUIET_RATE, VALIDATORS, load_steadily
from tests.bench.processes import LoadRun
from tests.bench.protection import issue_ticket
from tests.bench.report import Result
from tests.bench.rounds import IdleMeter, alternate, compare_cpu_time, compare_latency, compare_rates, report_overhead
from tests.bench.validators import Validators
from tests.bench.workloads import PLAIN_AGENTS, plain_actions

OURS, RELEASE, PLAYERS = "this version", f"agent-world {release_peer.VERSION}", "TLS and tickets"
SEPARATE = "a client for each agent"


def compare_with_release(work_dir: Path, quick: bool) -> list[Result]:
    """Run each load for seven rounds. The peer comes from the git history.

    At the steady rate, both versions get one ``agent.move`` in each HTTP request, evenly spaced for 4 s.

    Then 1,000 Python agents in one process share a client. After an untimed call that opens the connections, each calls
    ``act`` five times in a row, all at one follower.

    The same agents also use a world of the current version in which each has its own client, TLS connection and ticket.
    It is compared with the default world, in which each agent has its own client too. In both, the agents are spread
    over all validators.

    The peer has its own client. The CPU time of the agents' process counts against the rate, because it shares the
    cores. After a long pause between rounds, that process needs about 6 s to reopen 1,000 TLS connections, which is
    also the client's time limit for a handshake. A client that exceeds it connects again during the timed part, and the
    ratio of such a pair falls to about 0.3.
    """
    rounds, population, steps = (2, 20, 1) if quick else (7, 1_000, 5)
    options = {
        RELEASE: {"parameters": release_peer.PARAMETERS, "code": release_peer.prepare_release()},
        OURS: {},
        PLAYERS: {"tls": True, "tickets": True},
    }
    with ExitStack() as stack:
        worlds = {
            name: stack.enter_context(
                Validators(work_dir / f"world-{number}", count=VALIDATORS, actions=plain_actions(), **options[name])
            )
            for number, name in enumerate(options)
        }
        for world in worlds.values():
            world.load(PLAIN_AGENTS)
        # These loads come first, because the open connections of the agents would add to their CPU time.
        steady_loads = {name: partial(load_steadily, worlds[name], QUIET_RATE, quick=quick) for name in (RELEASE, OURS)}
        steady = alternate(steady_loads, rounds)
        places = {**worlds, SEPARATE: worlds[OURS]}
        agents = {
            name: start_agents(
                stack,
                world,
                [f"actor-{place}-{number}" for number in range(population)],
                shares_client=name in (RELEASE, OURS),
            )
            for place, (name, world) in enumerate(places.items())
        }
        all_pids = {pid for name, world in places.items() for pid in (*world.pids, agents[name].pid)}
        idle, agent_loads = IdleMeter(), {}
        for name, world in places.items():
            idle_pids = sorted(all_pids - {*world.pids, agents[name].pid})
            agent_loads[name] = idle.wrap(partial(move_agents, agents[name], world, steps), idle_pids)
        acting = alternate(agent_loads, rounds)
        for world in worlds.values():
            world.verify()
    quiet = f"{VALIDATORS} validators, a steady {QUIET_RATE} actions/s over HTTP"
    busy = f"{VALIDATORS} validators, {population:,} Python agents that call `act`"
    players = {"id": "release", "case": f"{busy}, with TLS and a ticket for each"}
    shared = {"id": "release", "peer": RELEASE}
    return [
        compare_cpu_time(steady[OURS], steady[RELEASE], case=f"{quiet}: CPU time per action", goal=2.0, **shared),
        compare_latency(steady[OURS], steady[RELEASE], case=f"{quiet}: p50 latency", goal=1.0, **shared),
        compare_rates(acting[OURS], acting[RELEASE], case=busy, goal=2.4, **shared),
        compare_rates(acting[PLAYERS], acting[SEPARATE], peer=f"a default world with {SEPARATE}", goal=0.85, **players),
        report_overhead("release", "the two idle worlds and their agents", cores=idle.cores),
    ]


def start_agents(stack: ExitStack, world: Validators, names: Sequence[str], *, shares_client: bool) -> AgentProcess:
    """Register agents. A shared client uses a follower, as the leader would save its gossip. The stack stops them."""
    are_players = world.credentials.tls is not None
    process = AgentProcess(
        [world.follower_url()] if shares_client else world.urls,
        names,
        tokens=[issue_ticket(name) if are_players else world.credentials.token for name in names],
        shares_client=shares_client,
        ca_file=world.material.folder / "ca.crt" if are_players else None,
        code=world.code,
    )
    stack.enter_context(closing(process))
    world.expect(process.register()["ids"])
    return process


def move_agents(process: AgentProcess, world: Validators, steps: int) -> LoadRun:
    world.expect(process.warm_up()["ids"])
    cpu_before = world.settled_cpu_seconds()
    report = process.move(steps)
    world.expect(report["ids"])
    return LoadRun(
        committed=len(report["ids"]),
        seconds=report["seconds"],
        cpu_seconds=world.settled_cpu_seconds() - cpu_before,
        generator_cpu_seconds=report["cpu_seconds"],
        latencies=report["latencies"],
    )
