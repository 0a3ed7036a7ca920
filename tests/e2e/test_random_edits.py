"""The control plane simulator's random sequences of edits, applied to a real cluster under load.

E2E_EDITS_SEED sets the first seed, which is random by default. E2E_EDITS_MINUTES sets the duration. Each sequence has
the next seed and a World of its own. A seed repeats the steps but not their timing, so a failure may need several runs.
"""

import asyncio
import os
import random
import time
import traceback
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

import pytest

from tests.e2e.kube import Namespace
from tests.e2e.real_plane import OutsideOracles, RealCluster
from tests.e2e.test_world import act, verify
from tests.e2e.traffic import Traffic, assert_each_once
from tests.simulation.control.edits import EDITS, REAL_CLUSTER, Step, draw_steps, run_step
from tests.simulation.control.oracles import is_generated, require
from tests.simulation.control.remedies import complaints, follow_remedy
from tests.simulation.control.user import NAME, WORLD, User, merged
from tests.simulation.kernel import Violation

pytestmark = pytest.mark.long

SECONDS = 60 * float(os.environ.get("E2E_EDITS_MINUTES", "20"))
CONVERGE_SECONDS = 480
PATIENCE_SECONDS = 10
"""The time for which the load retries a batch. It is short, because edits may stop the world for minutes."""


class Run:
    """A World with its user. The edits and the World's complaints are printed as they appear."""

    def __init__(self, namespace: Namespace, folder: Path, seed: int):
        self.plane = RealCluster(namespace, folder)
        self.user = User(self.plane, seed)
        self.oracles = OutsideOracles(self.plane, self.user)
        self.plane.on_poll = self._watch
        self._printed_notes, self._printed_reasons = 0, set[str]()

    def _watch(self) -> None:
        texts = {text.partition(":")[0]: text for key, text in complaints(self.plane) if key == WORLD}
        new = [f"    {text[:400]}" for reason, text in texts.items() if reason not in self._printed_reasons]
        for line in [*self.user.notes[self._printed_notes :], *new]:
            print(time.strftime("%T"), line, flush=True)
        self._printed_notes, self._printed_reasons = len(self.user.notes), set(texts)
        self.oracles.watch()

    def start(self, replicas: int) -> None:
        self.plane.prepare()
        self.user.commit({WORLD: {"validators": {"replicas": replicas}}})
        self.plane.world.wait_ready()

    async def play(self, steps: Sequence[Step], *, until: float) -> None:
        for step in steps:
            if time.monotonic() > until:
                return
            known_notes = len(self.user.notes)
            await run_step(self.user, step)
            self.oracles.reached["edits"] += len(self.user.notes) - known_notes if step[0] in EDITS else 0
            self._watch()

    async def converge(self) -> None:
        """Follow the remedies until no status complains."""
        deadline = time.monotonic() + CONVERGE_SECONDS
        await self.plane.settle()
        while not self.plane.has_converged():
            require(time.monotonic() < deadline, "CONVERGES", f"no remedy helps: {list(complaints(self.plane))}")
            if follow_remedy(self.user):
                self.oracles.reached["remedies"] += 1
            await self.plane.settle()

    async def delete_generated_resources(self) -> None:
        """Delete all generated resources at once. The oracles check their edits when they come back."""
        for kind in ("Validator", "MembershipKey"):
            for name, resource in self.plane.resources(kind).items():
                if is_generated(resource):
                    self.user.delete((kind, name))
        await self.converge()

    def check(self, acknowledged: list[str]) -> None:
        """Check that a World at rest commits blocks, has every action once, and matches its resources."""
        url = self.plane.url
        assert_each_once(url, acknowledged + asyncio.run(act(url)))
        asyncio.run(verify(url))
        asyncio.run(self.converge())
        asyncio.run(self.plane.read_chain())
        self.plane.could_commit_when_polled = True
        self.oracles.check()
        self.oracles.check_at_rest()


def run_sequence(run: Run, seed: int, *, until: float) -> None:
    run.start(random.Random(f"{seed}/world").choice([1, 3, 4, 4, 4]))
    with Traffic(run.plane.url, patience=PATIENCE_SECONDS) as traffic:
        run.plane.world.wait("the load has begun", lambda: bool(traffic.committed))
        asyncio.run(run.play(draw_steps(random.Random(f"{seed}/steps"), REAL_CLUSTER), until=until))
        run.user.notes.append("the edits stop")
        asyncio.run(run.converge())
        asyncio.run(run.delete_generated_resources())
        seen = len(traffic.committed)
        run.plane.world.wait("the load goes on", lambda: len(traffic.committed) > seen)
    run.oracles.reached.update({"acknowledged actions": len(traffic.committed), "refusals": len(traffic.refused)})
    run.check(traffic.committed)


@pytest.mark.timeout(SECONDS + 4 * CONVERGE_SECONDS)
def test_random_edits_under_load_converge_and_lose_no_action(cluster, tmp_path, pytestconfig):
    if cluster.provider != "local":
        pytest.skip("only the local provider lets the load reach a Service directly; run `make long` as root")
    # The fixture capsys would hold back the edits even with `pytest -s`.
    uncaptured = pytestconfig.pluginmanager.getplugin("capturemanager").global_and_fixture_disabled
    first_seed = seed = int(os.environ.get("E2E_EDITS_SEED") or random.randrange(1_000_000))
    until, totals, failures = time.monotonic() + SECONDS, Counter[str](), []
    while time.monotonic() < until:
        with uncaptured():
            print(f" E2E_EDITS_SEED={seed} ", end="", flush=True)
        namespace = Namespace(cluster, f"edits-{seed}")
        namespace.create()
        run = Run(namespace, tmp_path, seed)
        try:
            run_sequence(run, seed, until=until)
        except (AssertionError, Violation) as error:
            print(traceback.format_exc(), namespace.explain(), flush=True)
            failures.append(f"seed {seed}: {str(error)[:1000]}")
        finally:
            # The Services go at once, because the next World may ask for the same node ports.
            namespace.kubectl("delete", "worlds,services", "--all")
            cluster.kubectl("delete", "namespace", namespace.name, "--wait=false")
        totals.update(run.oracles.reached)
        seed += 1
    with uncaptured():
        print(f" {seed - first_seed} sequences: {dict(totals)} ", end="")
    assert not failures, "\n".join(failures)


def test_patches_of_generated_resources_survive_deletion_and_adoption(namespace, tmp_path):
    """The API server's defaults, validation rules and field managers must let the operator bring every edit back."""
    run = Run(namespace, tmp_path, 0)
    user, plane = run.user, run.plane
    run.start(4)
    acknowledged = asyncio.run(act(plane.url, 5))
    plane.store("Secret", "identity", {"identity.pem": user.generate_key().pem().decode()})
    leaked = namespace.status("awk", f"{NAME}-2")["activeKeyId"]
    patches = [
        (("Validator", f"{NAME}-0"), {"identity": {"secretRef": {"name": "identity", "key": "identity.pem"}}}),
        (("Validator", f"{NAME}-1"), {"weight": 2, "roles": ["validator", "storage", "gateway"]}),
        (("MembershipKey", f"{NAME}-2"), {"revoked": [{"keyId": leaked, "reason": "leaked"}]}),
        # One edit may raise a generation by at most 100, which must not keep the operator from setting it again.
        (("MembershipKey", f"{NAME}-3"), {"generation": 90}),
        (("MembershipKey", f"{NAME}-3"), {"generation": 180, "rotation": {"interval": "720h"}}),
    ]
    for key, fields in patches:
        assert plane.patch(key, fields)
        asyncio.run(run.converge())

    def assert_kept(*, deletions: int) -> None:
        for (kind, name), fields in dict(patches).items():
            spec = namespace.get(kind.lower(), name)["spec"]
            assert merged(spec, fields) == spec
        assert run.oracles.reached["edited resource generated again"] >= 4 * deletions

    asyncio.run(run.delete_generated_resources())
    assert_kept(deletions=1)
    asyncio.run(run_step(user, ("recover-deleted", 0)))
    asyncio.run(run.converge())
    assert_kept(deletions=2)

    # The fields that have come back are still the user's to change.
    assert plane.patch(("Validator", f"{NAME}-1"), {"weight": None})
    assert plane.patch(("MembershipKey", f"{NAME}-3"), {"generation": 181, "rotation": None})
    asyncio.run(run.converge())
    assert namespace.get("awv", f"{NAME}-1")["spec"].get("weight", 1) == 1
    key = namespace.get("awk", f"{NAME}-3")
    assert (key["spec"]["generation"], key["spec"].get("rotation", {}).get("interval")) == (181, None)
    run.check(acknowledged)


def test_the_commands_for_offline_key_holders_work_as_pasted(namespace, tmp_path):
    run = Run(namespace, tmp_path, 0)
    run.start(1)
    asyncio.run(run_step(run.user, ("go-offline", 0)))
    asyncio.run(run.converge())
    run.user.commit({("AgentKey", "bob"): {"world": NAME, "agentId": "bob", "banned": True}})
    run.user.edit(WORLD, {"governance": {"fuelLimit": 50_000_000}})
    asyncio.run(run.converge())
    assert "the key holders approve the proposals" in run.user.notes
    for key, condition in ((("AgentKey", "bob"), "Ready"), (WORLD, "LimitsApplied")):
        assert run.plane.condition(key, condition)["status"] == "True"
