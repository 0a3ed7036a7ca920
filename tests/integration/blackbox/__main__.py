"""`make blackbox` and `make handover`: inject faults into a world of real processes, and check the recorded history.

``--code`` makes every second node load its Python modules from another directory. With
``--rules 1 --code ../release/node``, they run from the checkout of a release that supports protocol version 1.

`make handover` exits with code 0 even if a target is missed, because other load on the machine can cause that.
"""

from __future__ import annotations

import argparse
import asyncio
import dataclasses
import itertools
import os
import sys
import time
from pathlib import Path

from agentworld_core.world.state import MAX_PROTOCOL_VERSION, ROWS
from tests.help_texts import listed
from tests.integration.blackbox import handover, isolation
from tests.integration.blackbox.checker import CHECKS, OVERLOAD_KINDS, check_history
from tests.integration.blackbox.nemesis import INPUT_KINDS, KINDS, LINK_KINDS, plan, restarts
from tests.integration.blackbox.storm import Storm, note_accusations, note_errors, table, usage_table
from tests.integration.blackbox.world import LONG_RUN_PARAMETERS, Running, Setup, running
from tests.wan import network

BUILD = Path(__file__).parents[3] / "build" / "blackbox"
EXIT_CANNOT_RUN = 2
SHORT_SECONDS = 1.0
# In one second, hardly a block would cross a distant link.
SHORT_DISTANT_SECONDS = 5.0


def main(arguments: list[str]) -> int:
    """Run the black-box test. Return 0 on success, 1 for a violation, and 2 if it cannot run on this machine."""
    options = parse(arguments)
    if not isolation.is_inside():
        reason = network.prepare() if needs_emulator(options) else isolation.prepare()
        if reason is not None:
            print(f"blackbox: cannot run: {reason}", file=sys.stderr)
            return EXIT_CANNOT_RUN
        try:
            return isolation.run_inside("tests.integration.blackbox", arguments)
        finally:
            isolation.remove_leftovers(options.folder)
    folder = isolation.RunFolder(options.folder, f"seed-{options.seed}-{time.time_ns()}")
    with folder as path:
        status = asyncio.run(run(path, options))
        if status or options.keep:
            folder.keep()
            print(f"kept: {path}")
    return status


def parse(arguments: list[str]) -> argparse.Namespace:
    """Parse and validate the options. Exit with a usage error if they are invalid."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.integration.blackbox",
        description=__doc__,
        epilog=listed({"faults": KINDS, "checks": CHECKS}),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--seed", type=int, default=1, help="what is done, and to whom, follows from it")
    parser.add_argument("--minutes", type=float, default=30.0, help="for how long faults or hand-overs follow")
    parser.add_argument(
        "--kinds",
        default="",
        help=f"faults, by comma (default: all; with --code or --rules below {ROWS}, not {', '.join(OVERLOAD_KINDS)})",
    )
    parser.add_argument("--once", action="store_true", help="each fault once, alone and short, and no more")
    parser.add_argument("--hold", type=float, default=0.0, help="seconds that each fault lasts (default: drawn)")
    parser.add_argument("--restart-every", type=float, default=0.0, metavar="SECONDS", help="restarts, no other faults")
    parser.add_argument("--nodes", type=int, default=4, help="validators (default: 4)")
    parser.add_argument(
        "--gateways", type=int, default=0, help="gateways that keep a window of the blocks (default: 0)"
    )
    parser.add_argument("--loss", type=int, default=0, metavar="PERCENT", help="packets that nodes lose all the time")
    parser.add_argument(
        "--code", type=Path, metavar="FOLDER", help="modules of every second node, such as node/ of a release"
    )
    parser.add_argument(
        "--rules",
        type=int,
        default=MAX_PROTOCOL_VERSION,
        help="protocol version of the world; with --code, one that the older nodes support",
    )
    parser.add_argument("--clients", type=int, default=6, help="agents that act (default: 6)")
    parser.add_argument("--pause", type=float, default=Setup.pause, help="seconds that a client waits between actions")
    parser.add_argument("--patience", type=float, default=30.0, help="seconds in which it has to be well again")
    parser.add_argument("--handover", type=int, default=0, metavar="COUNT", help="transfers, stops and crashes")
    parser.add_argument("--folder", type=Path, default=BUILD, help="where runs have their folders")
    parser.add_argument("--keep", action="store_true", help="keep logs and history of a run without violations too")
    options = parser.parse_args(arguments)
    options.kinds = tuple(options.kinds.split(",")) if options.kinds else default_kinds(options)
    for kind in options.kinds:
        if kind not in KINDS:
            parser.error(f"--kinds: {kind} is not one of {', '.join(KINDS)}")
        if kind in INPUT_KINDS and options.rules < ROWS:
            parser.error(f"--kinds: the modules of {kind} keep rows, which needs --rules {ROWS} or higher")
    return options


def default_kinds(options: argparse.Namespace) -> tuple[str, ...]:
    """Return all faults, except overload if the world may have nodes of a release that does not survive it."""
    if options.code or options.rules < ROWS:
        return tuple(kind for kind in KINDS if kind not in OVERLOAD_KINDS)
    return tuple(KINDS)


def needs_emulator(options: argparse.Namespace) -> bool:
    injects_kinds = not options.handover and not options.restart_every
    return bool(options.loss) or (injects_kinds and any(kind in LINK_KINDS for kind in options.kinds))


async def run(path: Path, options: argparse.Namespace) -> int:
    """Run a world in `path`, check its history, and print a report. Return 1 if there is a violation, else 0."""
    began = time.monotonic()

    def say(text: str) -> None:
        print(f"{time.monotonic() - began:7.1f}  {text}", flush=True)

    beat_ms = LONG_RUN_PARAMETERS.beat_ms if options.rules else 0
    setup = Setup(
        seed=options.seed,
        validators=options.nodes,
        clients=options.clients,
        pause=options.pause,
        gateways=options.gateways,
        links=network.Shape(loss_percent=options.loss) if needs_emulator(options) else None,
        parameters=dataclasses.replace(LONG_RUN_PARAMETERS, rules=options.rules, beat_ms=beat_ms),
        code=str(options.code.absolute()) if options.code else "",
        costly=not options.handover and not options.restart_every and any(k in INPUT_KINDS for k in options.kinds),
    )
    say(f"seed {options.seed}, {options.nodes} validators, {options.clients} clients, load {os.getloadavg()[0]:.1f}")
    async with running(path, setup) as world:
        say("all are ready")
        measured: list[handover.Measured] = []
        if options.handover:
            until_time = time.monotonic() + 60 * options.minutes
            measured = await handover.run(
                world, count=options.handover, until_time=until_time, lease=setup.lease, say=say
            )
        else:
            await inject_faults(world, options, say)
        await note_accusations(world)
        await world.finish(seconds=options.patience)
        used = {name: (node.memory_mb(), node.used_bytes() // 2**20) for name, node in world.cluster.machines.items()}
    note_errors(world)
    routes = world.clients.results_by_route
    world.history.noted += [("UNUSED", route) for route, count in routes.items() if not count]
    world.history.save(path / "history.json")
    violations = check_history(world.history, patience=options.patience)
    for violation in violations:
        print(f"VIOLATION {violation}")
    report = [*handover.table(measured), handover.verdict(violations)] if measured else table(world)
    print("\n".join([*report, *usage_table(world)]))
    print("memory and disk, MiB: " + ", ".join(f"{name} {rss}/{disk}" for name, (rss, disk) in used.items()))
    print("results by route: " + ", ".join(f"{route} {count}" for route, count in routes.items()))
    print("answers other than a commit: " + ", ".join(f"{k} {v}" for k, v in sorted(world.clients.refusals.items())))
    print(summary(world, options, violations=len(violations), seconds=time.monotonic() - began))
    return 1 if violations else 0


async def inject_faults(world: Running, options: argparse.Namespace, say) -> None:
    """Inject faults for `--minutes`, or each kind of fault once with `--once`."""
    kinds = options.kinds
    faults = plan(options.seed, tuple(world.cluster.nodes), kinds)
    runner = Storm(world, options.patience, say)
    if options.restart_every:
        runner.every = options.restart_every
        # The first gateway is never restarted, because a restart would hide its resource leaks.
        turns = restarts([name for name in world.cluster.nodes if name != "g0"])
        await runner.run(turns, until_time=time.monotonic() + 60 * options.minutes)
    elif options.once:
        runner.calm = 0.0
        once = []
        for fault, *_ in itertools.islice(faults, len(kinds)):
            short_seconds = SHORT_DISTANT_SECONDS if fault.kind == "distant" else SHORT_SECONDS
            once.append((fault.lasting(options.hold or short_seconds),))
        await runner.run(once, until_time=float("inf"))
    else:
        if options.hold:
            faults = (tuple(fault.lasting(options.hold) for fault in pair) for pair in faults)
        await runner.run(faults, until_time=time.monotonic() + 60 * options.minutes)


def summary(world: Running, options: argparse.Namespace, *, violations: int, seconds: float) -> str:
    """Return the last line of the report: the verdict and the size of the run."""
    history = world.history
    verdict = "ok" if not violations else f"violations={violations}"
    acknowledged = {ack.action_id for ack in history.acknowledged}
    ledger = max(history.ledgers.values(), key=len, default=[])
    return (
        f"blackbox: {verdict} seed={options.seed} nodes={options.nodes} seconds={seconds:.0f}"
        f" faults={len(history.troubles)} actions={len(history.sent)} acknowledged={len(acknowledged)}"
        f" blocks={len(ledger)} terms={ledger[-1].term if ledger else 0} reads={len(history.reads)}"
    )


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
