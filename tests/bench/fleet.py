"""The cost of many Worlds for one operator, against the operator of an earlier release.

`python -m tests.bench.fleet run` measures single parts or another checkout, and publishes nothing.
`python -m tests.bench.fleet up` keeps a fleet alive, for profiling an operator that you start yourself.
"""

from __future__ import annotations

import argparse
import dataclasses
import os
import shlex
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import median
from unittest import mock

from agentworld_core.manifests.fields import parse_quantity
from agentworld_operator.resources.objects import Object
from tests.bench import release_peer
from tests.bench.fleet_cluster import GO_SETTINGS, MODULES, Cluster, Usage, in_parallel, is_true
from tests.bench.processes import cpu_seconds
from tests.bench.report import CPU_TIME, LATENCY, ROOT, Result, format_row
from tests.bench.rounds import report_overhead
from tests.bench.stand_in import BLOCKS_PER_SECOND, RENEWALS_PER_SECOND
from tests.bench.stand_in_nodes import WORLD

PEER = f"agent-world {release_peer.VERSION}"
PARTS = ("watched", "paused", "living", "capacity")
MAX_STATUS_AGE_SECONDS = 90
MIN_RENEWAL_SHARE = 0.9
"""A run fails if the machine is too slow to write this share of the Lease renewals that real nodes would write."""
MB_PER_MIB = 1024 * 1024 / 1e6

Row = partial(Result, id="fleet")


@dataclass(frozen=True, kw_only=True)
class Sizes:
    """The numbers of namespaces, Worlds and repetitions. A measurement has three windows of ``window_seconds``."""

    watched: int = 110
    paused: int = 300
    few: int = 10
    living: int = 20
    many: int = 500
    edits: int = 21
    restarts: int = 3
    window_seconds: float = 40.0
    is_timed: bool = True
    """Whether the checks that depend on the speed of the machine apply."""


QUICK = Sizes(watched=2, paused=2, few=1, living=1, many=2, edits=1, restarts=1, window_seconds=0.3, is_timed=False)
WINDOWS = 3


@dataclass(frozen=True, kw_only=True)
class Reactions:
    """The median seconds until an edit is applied, a new operator is ready, and it has delivered a revocation.

    ``heights`` are those of the nodes just before the last operator started, by namespace.
    """

    edit: float
    start: float
    revocation: float
    heights: Mapping[str, int]


def measure_fleet(work_dir: Path, quick: bool) -> list[Result]:
    """Measure the operator, with the CRDs, permissions and environment that ``helm install`` gives it.

    The peer has its own chart and API server, and runs at the same time. Requests are counted in the API server's audit
    log, and include those that open a watch. While Worlds are being created, the others commit no blocks and renew no
    Leases.

    Watched namespaces: the peak resident memory until 10 s after all of them are watched.

    Paused Worlds: they have no other objects. Requests are counted for 60 s after the first pass.

    20 living Worlds: three windows of 40 s begin a minute after the last World is ready. The operator's whole cost is
    divided by 20, so it includes the fixed part. A slower task, such as a resync, counts only if it falls into a
    window.

    500 living Worlds: CPU is that of the busiest of three windows. Peak memory and lost Leases cover the creation, the
    windows, the edits and the restarts.

    Edit: the time from setting ``spec.gateway.replicas`` until the Deployment has changed. The median of 21 edits
    counts.

    Revocation: as soon as a restarted operator is ready, a validator's key in one of the last Worlds is revoked. The
    time runs until a node has accepted the revocation, and the median of three restarts counts.

    The subject fails unless every living World and WorldModule is Ready after the windows, every status is at most 90 s
    old, and at least 90% of the Lease renewals were written. It needs the Kubernetes programs of the tests
    (docs/develop/local-cluster.md), the git history, about 12 GB of memory, and about 25 minutes.
    """
    return list(measure(work_dir, QUICK if quick else Sizes(), sources=find_sources()))


def find_sources() -> list[Path]:
    """Return the checkouts of our operator and of the peer."""
    return [ROOT, release_peer.prepare_operator()]


def measure(
    work_dir: Path,
    sizes: Sizes,
    *,
    sources: Sequence[Path],
    parts: Sequence[str] = PARTS,
    modules: Sequence[str] = MODULES,
) -> Iterator[Result]:
    """Yield the rows of these parts. ``sources`` has our checkout, and optionally that of the peer."""
    with started_clusters(work_dir, sources, modules=modules) as clusters:
        ours = clusters[0]
        if "watched" in parts:
            yield measure_watched(clusters, sizes)
        in_parallel(Cluster.install_chart, clusters)
        if "paused" in parts:
            yield measure_paused(clusters, sizes)
        ours.peak_mib = 0.0
        if "living" in parts or "capacity" in parts:
            in_parallel(Cluster.start_operator, clusters)
        if "capacity" in parts:
            ours.grow(sizes.few)
            few = measure_reactions(ours, sizes)
        if "living" in parts:
            yield from measure_living(clusters, sizes)
        for peer in clusters[1:]:
            peer.close()
        if "capacity" in parts:
            yield from measure_capacity(ours, sizes, few)


@contextmanager
def started_clusters(work_dir: Path, sources: Sequence[Path], *, modules: Sequence[str]) -> Iterator[list[Cluster]]:
    with ExitStack() as stack:
        clusters = [
            stack.enter_context(closing(Cluster(source, work_dir / name, modules=modules)))
            for name, source in zip(("ours", "peer"), sources, strict=False)
        ]
        with mock.patch.dict(os.environ, GO_SETTINGS):
            in_parallel(Cluster.start, clusters)
        yield clusters


def measure_watched(clusters: Sequence[Cluster], sizes: Sizes) -> Result:
    """Measure the memory with many empty namespaces in ``watchNamespaces``."""
    namespaces = [f"watched-{number}" for number in range(sizes.watched)]

    def measure_memory(cluster: Cluster) -> float:
        in_parallel(cluster.create_namespace, namespaces)
        cluster.install_chart(namespaces)
        cluster.start_operator()
        cluster.wait_until(
            lambda: cluster.read_requests()["watch worlds"] >= len(namespaces), "every namespace is watched"
        )
        time.sleep(sizes.window_seconds / 4)
        memory = cluster.read_memory_mib("VmHWM")
        assert cluster.read_metric("namespace_unavailable") == 0, "the operator cannot read a watched namespace"
        cluster.create_world(namespaces[-1], {"paused": True})
        cluster.wait_for_condition("Paused", "World", namespaces[-1], WORLD)
        cluster.stop_operator()
        cluster.request("DELETE", "World", namespaces[-1], WORLD)
        return memory * MB_PER_MIB

    case = f"Operator, {sizes.watched} watched namespaces: peak memory"
    return _with_peer(in_parallel(measure_memory, clusters), case=case, unit="MB", limit=200)


def measure_paused(clusters: Sequence[Cluster], sizes: Sizes) -> Result:
    namespaces = [f"paused-{number}" for number in range(sizes.paused)]

    def start(cluster: Cluster) -> None:
        in_parallel(cluster.create_namespace, namespaces)
        in_parallel(partial(cluster.create_world, spec={"paused": True}), namespaces)
        cluster.start_operator()
        cluster.wait_until_managed(len(namespaces))
        cluster.wait_until(lambda: cluster.read_metric("queue_depth") == 0, "the operator's queue is empty")
        assert sum(is_true(world, "Paused") for world in cluster.list_all("World")) == len(namespaces)

    def stop(cluster: Cluster) -> None:
        cluster.stop_operator()
        in_parallel(partial(cluster.request, "DELETE", "World", name=WORLD), namespaces)

    in_parallel(start, clusters)
    time.sleep(sizes.window_seconds / 8)
    usages = measure_window(clusters, 1.5 * sizes.window_seconds)
    in_parallel(stop, clusters)
    case = f"Operator, {sizes.paused} paused Worlds in {sizes.paused} namespaces: API requests"
    rates = [usage.per_minute(usage.requests.total()) for usage in usages]
    return _with_peer(rates, case=case, unit="a minute", limit=300)


def measure_living(clusters: Sequence[Cluster], sizes: Sizes) -> Iterator[Result]:
    """Measure the cost of a living World, for both operators in the same windows."""
    in_parallel(lambda cluster: cluster.grow(sizes.living), clusters)
    time.sleep(1.25 * sizes.window_seconds)  # The operator polls a World more often for a minute after a change.
    sides, _ = measure_steady_state(clusters, sizes)
    cpu = [[usage.per_minute(usage.cpu_seconds) / sizes.living for usage in side] for side in sides]
    case = f"Operator, {sizes.living} living Worlds"
    row = Row(case=f"{case}: CPU time per World and minute", ours=median(cpu[0]), unit="s")
    if len(sides) > 1:
        ratios = [theirs / ours for ours, theirs in zip(*cpu, strict=True)]
        row = dataclasses.replace(row, peer=PEER, theirs=median(cpu[1]), ratios=ratios, quantity=CPU_TIME, goal=10)
    yield row
    rates = [_request_rate(side) / sizes.living for side in sides]
    yield _with_peer(rates, case=f"{case}: API requests per World", unit="a minute", limit=15)


def measure_capacity(cluster: Cluster, sizes: Sizes, few: Reactions) -> Iterator[Result]:
    """Measure the large fleet against the chart's limits, and compare its reactions with those of the small one."""
    cluster.grow(sizes.many)
    limits = cluster.read_container()["resources"]["limits"]
    stand_in_seconds, started = cpu_seconds([cluster.stand_in.pid]), time.monotonic()
    (windows,), (age,) = measure_steady_state([cluster], sizes)
    stand_in_cores = (cpu_seconds([cluster.stand_in.pid]) - stand_in_seconds) / (time.monotonic() - started)
    case = f"Operator, {sizes.many} living Worlds"
    cores = max(usage.cpu_seconds / usage.seconds for usage in windows)
    yield Row(case=f"{case}: CPU", ours=cores, unit="cores", limit=float(parse_quantity(limits["cpu"])))
    yield Row(
        case=f"{case}: API requests per World", ours=_request_rate(windows) / sizes.many, unit="a minute", limit=15
    )
    yield Row(case=f"{case}: age of the oldest height in a status", ours=age, unit="s")
    many = measure_reactions(cluster, sizes)
    cluster.wait_until(
        lambda: all(_height_of(world) > many.heights[_namespace_of(world)] for world in cluster.list_all("World")),
        "the restarted operator reports new blocks for every World",
        pause=sizes.window_seconds / 8,
    )
    check_ready(cluster)
    cluster.stop_operator()
    limit = float(parse_quantity(limits["memory"])) / 1024 / 1024
    yield Row(case=f"{case}: peak memory, with creation and restarts", ours=cluster.peak_mib, unit="MiB", limit=limit)
    yield Row(case=f"{case}: lost Leases", ours=cluster.count_lost_leases(), unit="Leases", limit=0)
    for name, description, goal in (
        ("edit", "time until an edit is applied", 0.5),
        ("start", "time until a restarted operator is ready", None),
        ("revocation", "time from then until a node has a new revocation", 0.5),
    ):
        ours, theirs = getattr(many, name), getattr(few, name)
        comparison = {"peer": f"{sizes.few} Worlds", "theirs": theirs, "ratios": [theirs / ours], "goal": goal}
        yield Row(case=f"{case}: {description}", ours=ours, unit="s", quantity=LATENCY, **comparison)
    yield report_overhead("fleet", f"the stand-in for {sizes.many} Worlds", cores=stand_in_cores)


def measure_steady_state(clusters: Sequence[Cluster], sizes: Sizes) -> tuple[list[list[Usage]], list[float]]:
    """Return the windows of each cluster, and the age of its oldest status. Fail unless all its Worlds have lived."""
    time.sleep(sizes.window_seconds / 4)
    windows = [measure_window(clusters, sizes.window_seconds) for _ in range(WINDOWS)]
    sides, ages = [list(side) for side in zip(*windows, strict=True)], []
    for cluster, side in zip(clusters, sides, strict=True):
        worlds = cluster.list_all("World")
        ages.append(find_oldest_status(worlds, cluster.ask_stand_in("/")["heights"]))
        check_ready(cluster)
        if sizes.is_timed:
            check_pace(side, worlds=len(worlds), status_age=ages[-1])
    return sides, ages


def measure_window(clusters: Sequence[Cluster], seconds: float) -> list[Usage]:
    before = [cluster.read_usage() for cluster in clusters]
    time.sleep(seconds)
    usages = [cluster.read_usage() - earlier for cluster, earlier in zip(clusters, before, strict=True)]
    for cluster, usage in zip(clusters, usages, strict=True):
        print(f"  {cluster.directory.name}, {cluster.read_memory_mib():.0f} MiB: {usage.describe()}", flush=True)
    return usages


def check_ready(cluster: Cluster) -> None:
    for kind in ("World", "WorldModule"):
        unready = [_namespace_of(item) for item in cluster.list_all(kind) if not is_true(item, "Ready")]
        assert not unready, f"a {kind} is not ready in {len(unready)} namespaces, such as {unready[0]}"


def find_oldest_status(worlds: Sequence[Object], heights: Mapping[str, int]) -> float:
    """Return the seconds by which the most outdated status is behind the ``heights`` of the nodes, by namespace."""
    lags = [heights[_namespace_of(world)] - _height_of(world) for world in worlds]
    assert min(lags) >= 0, "a status has a height that the nodes of its World have not reached"
    return max(lags) / BLOCKS_PER_SECOND


def check_pace(windows: Sequence[Usage], *, worlds: int, status_age: float) -> None:
    """Fail if the operator has saved work by leaving a status outdated, or the stand-in by skipping renewals.

    The windows together are longer than the permitted age, so every height must have risen during them.
    """
    assert status_age <= MAX_STATUS_AGE_SECONDS, f"the height in the status of a World is {status_age:.0f} s old"
    due = worlds * RENEWALS_PER_SECOND * sum(usage.seconds for usage in windows)
    share = sum(usage.renewals for usage in windows) / due
    assert share >= MIN_RENEWAL_SHARE, f"only {share:.0%} of the Lease renewals were written; use an idle machine"


def measure_reactions(cluster: Cluster, sizes: Sizes) -> Reactions:
    """Edit Worlds from all over the fleet. Then revoke keys in the last Worlds, which a first pass reaches last.

    While Worlds of the large fleet are edited, two cores are fully used, and the operator waits for a core for a third
    of the time. The times include this wait.
    """
    namespaces = cluster.namespaces
    stride = max(1, len(namespaces) // sizes.edits)
    edits = [time_edit(cluster, namespaces[number * stride % len(namespaces)]) for number in range(sizes.edits)]
    starts, revocations = [], []
    for namespace in namespaces[-sizes.restarts :]:
        key_id = cluster.request("GET", "MembershipKey", namespace, f"{WORLD}-1")["status"]["activeKeyId"]
        cluster.stop_operator()
        heights = cluster.ask_stand_in("/")["heights"]
        starts.append(cluster.start_operator())
        revocations.append(time_revocation(cluster, namespace, key_id))
    cluster.wait_until_managed(len(namespaces))
    for namespace in namespaces[-sizes.restarts :]:
        cluster.wait_for_condition("Ready", "MembershipKey", namespace, f"{WORLD}-1")
        cluster.wait_until_ready(namespace)
    for name, seconds in (("edits", edits), ("starts", starts), ("revocations", revocations)):
        print(f"  {len(namespaces)} Worlds, {name}: {', '.join(f'{item:.2f}' for item in seconds)} s", flush=True)
    return Reactions(edit=median(edits), start=median(starts), revocation=median(revocations), heights=heights)


def time_edit(cluster: Cluster, namespace: str) -> float:
    """Return the seconds from asking for a second gateway until the Deployment has changed. Then undo the edit."""
    with cluster.watch("Deployment", namespace) as deployments:
        assert next(deployments)["spec"]["replicas"] == 1
        started = time.monotonic()
        cluster.request("PATCH", "World", namespace, WORLD, body={"spec": {"gateway": {"replicas": 2}}})
        is_applied = any(deployment["spec"]["replicas"] == 2 for deployment in deployments)
        seconds = time.monotonic() - started
    assert is_applied, f"the operator did not apply the edit of the World in {namespace}"
    cluster.wait_until_ready(namespace)
    cluster.request("PATCH", "World", namespace, WORLD, body={"spec": {"gateway": {"replicas": 1}}})
    cluster.wait_until_ready(namespace)
    return seconds


def time_revocation(cluster: Cluster, namespace: str, key_id: str) -> float:
    """Return the seconds from revoking a validator's key until the first node has accepted the signed revocation."""
    started = time.monotonic()
    body = {"spec": {"revoked": [{"keyId": key_id, "reason": "compromised"}]}}
    cluster.request("PATCH", "MembershipKey", namespace, f"{WORLD}-1", body=body)
    # The monotonic clock is the same in all processes of a machine.
    return cluster.wait_until(lambda: cluster.ask_stand_in("/revocations").get(key_id), "the revocation") - started


def _with_peer(figures: Sequence[float], **fields: object) -> Result:
    if len(figures) == 1:
        return Row(ours=figures[0], **fields)
    return Row(ours=figures[0], theirs=figures[1], peer=PEER, **fields)


def _request_rate(windows: Sequence[Usage]) -> float:
    return 60 * sum(usage.requests.total() for usage in windows) / sum(usage.seconds for usage in windows)


def _namespace_of(resource: Object) -> str:
    return resource["metadata"]["namespace"]


def _height_of(world: Object) -> int:
    return world["status"]["head"]["height"]


def keep_alive(cluster: Cluster, worlds: int) -> None:
    """Create a fleet and stop its operator. Then print the API requests of any other operator until interrupted."""
    cluster.install_chart()
    cluster.start_operator()
    cluster.grow(worlds)
    cluster.stop_operator()
    variables = [f"{name}={shlex.quote(value)}" for name, value in cluster.build_environment().items()]
    script = cluster.directory / "run-operator"
    script.write_text(f'#!/bin/sh\nexec env {" ".join(variables)} {sys.executable} "$@" -m agentworld_operator\n')
    script.chmod(0o755)
    print(f"export KUBECONFIG={cluster.admin_kubeconfig}\nStart the operator with {script}", flush=True)
    while True:
        before = cluster.read_requests()
        time.sleep(Sizes.window_seconds)
        requests = cluster.read_requests() - before
        worlds_now = cluster.list_all("World")
        age = find_oldest_status(worlds_now, cluster.ask_stand_in("/")["heights"])
        ready = sum(is_true(world, "Ready") for world in worlds_now)
        print(
            f"{ready} Worlds are ready, and the oldest status is {age:.0f} s old; "
            f"{requests.total()} API requests in {Sizes.window_seconds:g} s: {requests.most_common(8)}",
            flush=True,
        )


def main(arguments: Sequence[str]) -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.fleet", description=__doc__)
    parser.add_argument("command", choices=("run", "up"))
    parser.add_argument("--operator", type=Path, default=ROOT, help="the checkout of the operator and its chart")
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=PARTS)
    parser.add_argument("--no-peer", action="store_true", help=f"do not run the operator of {PEER}")
    parser.add_argument("--modules", nargs="*", choices=("town", "looks"), default=MODULES)
    for name in ("watched", "paused", "living", "many"):
        parser.add_argument(f"--{name}", type=int, default=getattr(Sizes, name), help="default: %(default)s")
    options = parser.parse_args(arguments)
    if min(options.watched, options.paused, options.living) < 1:
        parser.error("--watched, --paused and --living must be at least 1")
    if options.command == "run" and "capacity" in options.parts:
        smallest = options.living if "living" in options.parts else options.many
        if not Sizes.few <= smallest <= options.many:
            parser.error(f"the fleet grows from {Sizes.few} Worlds to --living and then --many; choose rising numbers")
    sizes = Sizes(watched=options.watched, paused=options.paused, living=options.living, many=options.many)
    sources = [options.operator.resolve()]
    if options.command == "run" and not options.no_peer and set(options.parts) != {"capacity"}:
        sources.append(release_peer.prepare_operator())
    work_dir = Path(tempfile.mkdtemp(prefix="bench-fleet-"))
    print(f"The logs are in {work_dir}; they are deleted unless the run fails.", flush=True)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with suppress(KeyboardInterrupt):
        if options.command == "up":
            with started_clusters(work_dir, sources, modules=options.modules) as (cluster,):
                keep_alive(cluster, sizes.living)
        else:
            with closing(
                measure(work_dir, sizes, sources=sources, parts=options.parts, modules=options.modules)
            ) as rows:
                for row in rows:
                    print(format_row(row), flush=True)
    shutil.rmtree(work_dir)


if __name__ == "__main__":
    main(sys.argv[1:])
