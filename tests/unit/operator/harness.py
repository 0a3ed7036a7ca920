"""A test harness that runs the real reconciler against a fake API server, fake nodes and a manual clock."""

import copy
import functools
import json
import random
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

from agentworld_operator.cache.references import REFERENCED_KINDS
from agentworld_operator.errors import Conflict
from agentworld_operator.plan.defaults import NO_DEFAULTS
from agentworld_operator.plan.pods import Image
from agentworld_operator.reconcile.context import Context
from agentworld_operator.reconcile.outcome import Outcome
from agentworld_operator.reconcile.progress import poll_world
from agentworld_operator.reconcile.world import reconcile_world
from agentworld_operator.runner import Work
from agentworld_operator.settings import Settings
from agentworld_util.clock import timestamp
from tests.chart.crd import status_errors
from tests.unit.core.manifests.samples import manifest
from tests.unit.operator.fake_kube import FakeKube, Killed, Object
from tests.unit.operator.fake_nodes import FakeNodes

START_MS = 1_767_225_600_000
PASS_MS = 5_000


@functools.lru_cache(maxsize=256)
def _find_status_errors(kind: str, status_json: str) -> list[str]:
    """Validate a status once, although a test reads it for each of its assertions."""
    return status_errors(kind, json.loads(status_json))


class Harness:
    """One fake cluster with one operator, which reconciles the World called ``name``."""

    def __init__(self, name: str = "aurora"):
        self.name = name
        self.kube = FakeKube()
        self.nodes = FakeNodes(self.kube, name)
        self.now_ms = START_MS
        self.outcome = Outcome()
        self.image, self.defaults = "node:1", NO_DEFAULTS
        self.run: Callable[[Work[Any], Context], Awaitable[Any]] = lambda work, context: work(context)
        """Gives a reconcile its view of the API server, like the operator's ``Runner``."""
        self.restart()

    def restart(self) -> None:
        """Restart the operator with ``image`` and ``defaults`` as its settings, discarding its in-memory state."""
        settings = Settings(image=Image(reference=self.image), own_namespace="operators", world_defaults=self.defaults)
        self.nodes.now_ms = lambda: self.now_ms
        self.context = Context(kube=self.kube, nodes=self.nodes, settings=settings, now_ms=lambda: self.now_ms)

    def lose_last_valid(self) -> None:
        """Remove the record of the last valid manifests, which a World of an earlier release does not have."""
        self.kube.remove("Secret", f"{self.name}.manifests")
        self.restart()

    def copy(self) -> Harness:
        """Return an independent copy of the cluster with a newly started operator."""
        twin = Harness(self.name)
        twin.kube, twin.nodes = copy.deepcopy((self.kube, self.nodes))
        twin.now_ms, twin.defaults = self.now_ms, self.defaults
        twin.restart()
        return twin

    def make_lists_stale(self, rng: random.Random) -> Callable[[], int]:
        """Make lists stale in about 40% of the reconciles, and return a function that counts those reconciles.

        A stale list is missing the writes of the previous reconcile and their effects.
        """
        kube, step, late = self.kube, self.nodes.step, 0
        shown = copy.deepcopy(kube)
        upcoming = shown if rng.random() < 0.4 else kube

        async def find(kind: str, namespace: str | None, **only: Any) -> list[Any]:
            return await FakeKube.find(shown, kind, namespace, **only)

        def step_on() -> None:
            nonlocal shown, upcoming, late
            step()
            shown = upcoming
            if shown is not kube:
                late += 1
            upcoming = copy.deepcopy(kube) if rng.random() < 0.4 else kube

        kube.find, self.nodes.step = find, step_on  # type: ignore[method-assign]
        return lambda: late

    def apply(self, kind: str, name: str, /, metadata: dict[str, Any] | None = None, **spec: Any) -> None:
        """Create a resource or merge into an existing one, like ``kubectl apply``."""
        key = (kind, "default", name)
        if key in self.kube.objects:
            self.kube.merge(kind, name, {"spec": spec, "metadata": metadata or {}})
        else:
            self.kube.put(manifest(kind, name, spec, **(metadata or {})))

    def put(self, kind: str, name: str, **fields: Any) -> Object:
        """Store a user's object of the core API, such as a Secret or a Service."""
        metadata = {"name": name, "namespace": "default"}
        return self.kube.put({"apiVersion": "v1", "kind": kind, "metadata": metadata, **fields})

    def uids(self, kind: str = "Pod") -> dict[str, str]:
        """Return the uids of all objects of a kind, by name."""
        return {name: self.kube.read(kind, name)["metadata"]["uid"] for name in self.kube.names(kind)}

    def fail_lists(self, error: Exception, *kinds: str) -> None:
        """Make the lists of these kinds raise an error. ``del harness.kube.find`` ends that."""
        find = self.kube.find

        async def find_others(kind: str, *arguments: Any, **options: Any) -> Any:
            if kind in kinds:
                raise error
            return await find(kind, *arguments, **options)

        self.kube.find = find_others  # type: ignore[method-assign]

    async def reconcile(self) -> bool:
        """Run one reconcile, and return whether it has finished. An operator that is killed is restarted."""
        self.kube.time = timestamp(self.now_ms)
        self.kube.fetched.clear()
        try:
            self.outcome = await self.run(lambda context: reconcile_world(context, "default", self.name), self.context)
        except (Conflict, Killed) as error:
            if isinstance(error, Killed):
                self.restart()
            self.outcome = Outcome(requeue_seconds=1)
            return False
        return True

    async def once(self) -> Outcome:
        """Run one reconcile, then advance the nodes by one step and the clock by five seconds."""
        await self.reconcile()
        self.nodes.step()
        self.now_ms += PASS_MS
        return self.outcome

    async def needs_reconcile(self, outcome: Outcome | None = None) -> bool:
        """Return whether a poll finds more than new blocks, or a user's object that the reconcile read has changed."""
        for key, version in self.kube.fetched.items():
            live = self.kube.objects.get(key)
            if key[0] in REFERENCED_KINDS and (live and live["metadata"]["resourceVersion"]) != version:
                return True
        return await poll_world(self.context, outcome or self.outcome) is None

    async def passes(self, count: int) -> None:
        """Call ``once`` this many times."""
        for _ in range(count):
            await self.once()

    async def settling(self, *, limit: int = 60, despite_refusals: bool = False) -> AsyncIterator[None]:
        """Reconcile until nothing changes any more, and yield after each reconcile.

        A reconcile without a write is enough if the next one would see the same nodes and nothing is due by then.
        Otherwise it takes two in a row. The clock advances for two in both cases. With ``despite_refusals``, only the
        writes that change an object count. Raise AssertionError if that takes more than ``limit`` reconciles.
        """

        def progress() -> tuple[int, ...]:
            writes = self.kube.version if despite_refusals else len(self.kube.writes)
            return writes, self.nodes.height, len(self.nodes.chain)

        def inputs() -> tuple[Any, ...]:
            return self.kube.version, self.nodes.snapshot()

        was_quiet = False
        for count in range(limit):
            progress_before, inputs_before = progress(), inputs()
            outcome = await self.once()
            yield
            is_quiet = progress() == progress_before
            if is_quiet and was_quiet:
                return
            is_due = outcome.requeue_seconds is not None and outcome.requeue_seconds * 1000 <= PASS_MS
            # The first reconcile is never enough, because the operator may have started it with empty caches.
            if is_quiet and count and not (is_due or outcome.has_throttled) and inputs() == inputs_before:
                self.kube.time = timestamp(self.now_ms)
                self.now_ms += PASS_MS
                return
            was_quiet = is_quiet
        raise AssertionError(f"not settled after {limit} passes; last writes: {self.kube.writes[-10:]}")

    async def settle(self, *, limit: int = 60, despite_refusals: bool = False) -> None:
        """Reconcile until nothing changes any more. See ``settling``."""
        async for _ in self.settling(limit=limit, despite_refusals=despite_refusals):
            pass

    async def edit(self, metadata: dict[str, Any] | None = None, **spec: Any) -> None:
        """Apply an edit of the World, or create it, and let it settle."""
        self.apply("World", self.name, metadata, **spec)
        await self.settle()

    def status(self, kind: str, name: str) -> dict[str, Any]:
        """Return the stored status of a resource, after asserting that it is valid against the CRD."""
        status: dict[str, Any] = self.kube.read(kind, name).get("status") or {}
        assert _find_status_errors(kind, json.dumps(status)) == []
        return status

    @property
    def world(self) -> dict[str, Any]:
        """The stored status of the World."""
        return self.status("World", self.name)

    def condition(self, kind: str, name: str, condition: str) -> tuple[str, str]:
        """Return the status and the reason of a stored condition, or two empty strings if it is not set."""
        for item in self.status(kind, name).get("conditions", []):
            if item["type"] == condition:
                return item["status"], item["reason"]
        return "", ""

    def message(self, kind: str, name: str, condition: str) -> str:
        """Return the message of a stored condition."""
        return next(str(i["message"]) for i in self.status(kind, name)["conditions"] if i["type"] == condition)

    def events(self, reason: str = "") -> list[str]:
        """Return the World's events with the given reason, or all events if it is empty, as ``reason: message``."""
        found = [obj for (kind, _, _), obj in self.kube.objects.items() if kind == "Event"]
        about = (
            [e for e in found if e["reason"] == reason and e["involvedObject"]["kind"] == "World"] if reason else found
        )
        return [f"{event['reason']}: {event['message']}" for event in about]

    @property
    def members(self) -> list[str]:
        """The member ids in the active membership directory."""
        return [member.member_id for member in self.nodes.chain[-1].members]

    def member_keys(self, member_id: str) -> list[int]:
        """Return the key generations of a member that the active membership directory trusts."""
        member = next(m for m in self.nodes.chain[-1].members if m.member_id == member_id)
        return [key.generation for key in member.keys]


def mentioning(text: str, *words: str) -> str:
    """Return a message after asserting that it has these words, which a regenerated snapshot must not lose."""
    assert [word for word in words if word not in text] == [], text
    return text


def built_once[**P](build: Callable[P, Awaitable[Harness]]) -> Callable[P, Awaitable[Harness]]:
    """Run the decorated function once for each set of arguments, and give every caller a copy of its result."""
    built: dict[str, Harness] = {}

    @functools.wraps(build)
    async def copy_result(*arguments: P.args, **options: P.kwargs) -> Harness:
        name = json.dumps([arguments, options], sort_keys=True)
        if name not in built:
            built[name] = await build(*arguments, **options)
        return built[name].copy()

    return copy_result


async def running(replicas: int, /, **spec: Any) -> Harness:
    """Return a harness with a converged World. Each distinct spec is started once, and every caller gets a copy."""
    return await _start_world(replicas, spec)


@built_once
async def _start_world(replicas: int, spec: dict[str, Any]) -> Harness:
    harness = Harness()
    await harness.edit(validators={"replicas": replicas}, **spec)
    return harness
