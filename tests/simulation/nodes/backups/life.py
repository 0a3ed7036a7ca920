"""The life of one world with a backup: random steps, and then the recovery of one of its instances."""

from __future__ import annotations

import asyncio
import dataclasses
import hashlib
import itertools
import math
import random
import re
from collections import Counter
from collections.abc import Callable
from datetime import datetime
from pathlib import Path
from typing import Any

from agentworld_client.nodes.status import StorageSummary, storage_of
from agentworld_core.ledger.genesis import genesis_hash
from agentworld_core.planning.node_config import Instance, LeaseConfig
from agentworld_node.backup.ownership import TAKEOVER_SECONDS
from tests.simulation.history import History, Mark
from tests.simulation.kernel import Violation
from tests.simulation.nodes.backups.bucket import Bucket
from tests.simulation.nodes.backups.oracles import Oracles
from tests.simulation.nodes.backups.site import Host, Site
from tests.simulation.nodes.backups.steps import STEPS, Scenario, grow_disk, start
from tests.simulation.nodes.loop import SimulatedLoop
from tests.unit.node.backup.test_uploader import SPEC, write_key
from tests.unit.node.material import PARAMETERS, Material, agent

CHECK_SECONDS = 5.0
RECOVERY_SECONDS = 3 * TAKEOVER_SECONDS
QUIET_SECONDS = 60.0
"""The time after a disturbance, from which on a stop must save all blocks."""
SPACE_ADVICE = ("increase that limit", "expand the volume")


class Life:
    """The sites, the bucket and the oracles of one seed."""

    def __init__(self, seed: int, scenario: Scenario, folder: Path, loop: SimulatedLoop):
        self.seed, self.scenario, self.folder, self.loop = seed, scenario, folder, loop
        self.history = History(full=True)
        self.reached: Counter[str] = Counter()
        self.violation: Violation | None = None
        self.over = False
        self.draw = self.rng("steps")
        self.writes_segments = scenario.writes_segments
        parameters = PARAMETERS if self.writes_segments else dataclasses.replace(PARAMETERS, rules=5)
        names = [f"v{number}" for number in range(scenario.validators)]
        self.material = Material(folder, validators=names, lease=LeaseConfig(), parameters=parameters)
        self.genesis_hash = genesis_hash(self.material.genesis)
        write_key(folder)
        self.bucket = Bucket(self.rng("bucket"), scenario.store, self.rng("store/requests"))
        self.bucket_heals_at = -math.inf
        self._key: int | None = None
        self._renew_key()
        self.oracles = Oracles(self)
        self.parents: dict[str, str] = {}
        self.processes: list[Host] = []
        self._sites, self._prefixes, self._agents = (itertools.count(1) for _ in range(3))
        self._digest = hashlib.sha256()
        self._failed = asyncio.Event()
        self.sites = [Site(self, "s0", Instance(id=f"{0:032x}"), self.new_prefix())]

    def rng(self, purpose: str) -> random.Random:
        return random.Random(f"{self.seed}/{purpose}")

    def note(self, lane: str, kind: str, text: str) -> None:
        mark = Mark(int(self.loop.now * 1000), lane, kind, text.replace(f"{self.folder}/", ""))
        self._digest.update(repr(mark).encode())
        self.history.add(mark)

    @property
    def digest(self) -> str:
        return f"{self._digest.hexdigest()[:32]}/{self.loop.events}"

    def reach(self, name: str) -> None:
        self.reached[name] += 1

    def fail(self, invariant: str, message: str) -> None:
        """Record the first violation, which ends the run."""
        if self.violation is None and not self.over:
            self.violation = Violation(invariant, message)
            self.note("world", "VIOLATION", str(self.violation))
            self._failed.set()

    # What the steps do

    def new_prefix(self) -> str:
        return f"p{next(self._prefixes)}"

    def create_site(self, model: Site, origin: str, **fields: Any) -> Site:
        """Add a restored or copied site with the manifests of ``model``."""
        number = next(self._sites)
        instance = Instance(id=f"{number:032x}", is_restored=True)
        site = Site(self, f"s{number}", instance, **{"prefix": model.prefix, "prunes": model.prunes, **fields})
        self.sites.append(site)
        self.note(site.name, "appears", f"{origin}, and backs up to {site.prefix}")
        return site

    def delete(self, site: Site) -> None:
        self.note(site.name, "is deleted", "")
        site.kill()
        self.sites.remove(site)

    def copy_objects(self, source: str, target: str, *, before: float = math.inf) -> None:
        self.note("bucket", "copies", f"{source} to {target}")
        self.bucket.copy(source, target, before=before)
        self.oracles.note_copy(source, target)

    def set_prefix(self, site: Site, prefix: str) -> None:
        self.note(site.name, "backs up", f"to {prefix}")
        site.prefix, site.disturbed_at = prefix, max(site.disturbed_at, self.loop.now)
        site.configure()

    def ancestors(self, block_hash: str, height: int) -> dict[int, str]:
        """Return the hashes of a block and of all blocks before it, by height."""
        chain = {}
        for number in range(height, 0, -1):
            chain[number], block_hash = block_hash, self.parents[block_hash]
        return chain

    async def commit(self, site: Site, count: int) -> bool:
        """Commit blocks that grow the history much more than the state, and return whether all have been."""
        actor, data = agent(f"a{next(self._agents)}"), self.rng(f"data/{self.loop.now}")
        is_committed = await site.commit(actor.act("agent.register", {"position": [0, 0]}))
        for _ in range(count - 1):
            payload = {"object_id": "same", "data": data.randbytes(1500).hex()}
            is_committed = is_committed and await site.commit(actor.act("object.create", payload))
        self.note(site.name, "commits" if is_committed else "is stalled", f"at {site.height}")
        return is_committed

    async def stop(self, site: Site, *, skip_after: float = math.inf) -> None:
        """Stop a site in order, and check its backup. A frozen site is killed, as the supervisor would."""
        if not site.is_awake:
            site.kill()
            return
        is_alone = not any(other.hosts and other.prefix == site.prefix for other in self.sites if other is not site)
        is_quiet = self.loop.now > self.bucket_heals_at + QUIET_SECONDS and site.space is None
        await asyncio.sleep(2)  # the nodes load their settings every second
        has_history = site.restored is None or site.prefix == site.history_prefix
        must_save = is_alone and is_quiet and skip_after == math.inf and not self.oracles.is_refused(site)
        must_save &= has_history or self.oracles.holder(site.prefix) is not site
        must_save = must_save and not await self.oracles.has_foreign_blocks(site)
        self.note(site.name, "stops", "" if skip_after == math.inf else f"and skips a takeover after {skip_after} s")
        claims = self.oracles.open_claims(site) if is_quiet else set()
        report = await site.stop(skip_after=skip_after)
        if claims & self.oracles.open_claims(site):
            self.fail("LIVING", f"{site} has stopped without objecting to a copy that started beside it")
        self.note(site.name, "has ended", report or "")
        await self.oracles.check_stop(site, report, must_save=must_save)

    # The run

    async def run(self) -> None:
        """Run to the end or to the first violation, which is left in ``violation``."""
        tasks = [asyncio.create_task(work) for work in (self._live(), self._watch(), self._failed.wait())]
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        self.over = True
        for process in self.processes:
            process.clean_up()
        others = [task for task in asyncio.all_tasks() if task is not asyncio.current_task()]
        for task in others:
            task.cancel()
        await asyncio.wait(others, timeout=600)
        for task in done:
            task.result()

    def _renew_key(self) -> None:
        """Put the newest key in the Secret, if the store's keys expire."""
        if self.bucket.store.expired and self._key != self.bucket.newest_key:
            self._key = self.bucket.newest_key
            (self.folder / SPEC.secrets[0].file_name).write_text(str(self._key))

    async def _watch(self) -> None:
        while True:
            await asyncio.sleep(CHECK_SECONDS)
            self._renew_key()
            if self.loop.now >= self.bucket_heals_at:
                self.bucket.failure_rate = 0.0
            for site in list(self.sites):
                site.forget_restore_source()
                await self.oracles.check_statuses(site)
                for host in site.hosts:
                    self.oracles.check_requests(host)

    async def _live(self) -> None:
        (original,), store = self.sites, self.bucket.store
        self.note("bucket", "is", f"{store.name}, with pages of {store.page_size}")
        self.reach(store.name)
        await start(self, original)
        await self.commit(original, self.scenario.first_blocks)
        names, weights = list(self.scenario.steps), list(self.scenario.steps.values())
        for name in self.draw.choices(names, weights, k=self.scenario.count):
            self.reach(f"step {name}")
            await STEPS[name](self, self.draw.choice([*self.sites, self.sites[-1]]))
            await asyncio.sleep(self.draw.choice((0.1, 0.1, 3, 15, 40)))
        await self._recover(self.draw.choice(self.sites))

    async def _recover(self, site: Site) -> None:
        """Leave one site running. It must get a complete backup, without help or by the advice that it gives."""
        self.note("world", "heals", f"and only {site} remains")
        for other in [other for other in self.sites if other is not site]:
            self.delete(other)
        self.bucket_heals_at = min(self.bucket_heals_at, self.loop.now)
        await start(self, site)
        await self._until(site, "RUNS", "is ready", lambda: site.is_awake and site.statuses()[0].in_sync)
        for _ in range(2):  # the first attempt may end with advice about the space
            if await self.commit(site, 1):
                break
            await self._until(site, "RUNS", "is ready", lambda: all(item.in_sync for item in site.statuses()))
        else:
            self.fail("RUNS", f"{site} commits no block: {site.statuses()[0].sync_reason}")
        if self.oracles.is_refused(site) or await self.oracles.has_foreign_blocks(site):
            await self._separate(site)
            await self._until(site, "ADVICE", "has a backup under its new prefix", lambda: self._is_backed_up(site))
        else:
            await self._until(site, "RESUMES", "has a complete backup", lambda: self._is_backed_up(site))
        if await self.oracles.restore(site.prefix) != site.chain:
            self.fail("CLAIMED", f"a restore does not give the {site.height} blocks of {site}")

    async def _separate(self, site: Site) -> None:
        """Follow "Separate two copies" in the manual."""
        self.reach("copies separated")
        await self._until(site, "ADVICE", "names the manual", lambda: "Separate two" in _storage(site).bucket_problem)
        prefix = self.new_prefix()
        if match := re.search(r"before (\S+Z)", _storage(site).bucket_problem):
            if site.prunes:
                self.copy_objects(site.prefix, prefix, before=datetime.fromisoformat(match[1]).timestamp())
        else:
            site.prunes = False
            site.configure()
            await self._until(
                site, "ADVICE", "has all blocks", lambda: all(item.first_height == 1 for item in site.statuses())
            )
        self.set_prefix(site, prefix)
        await asyncio.sleep(2)

    def _is_backed_up(self, site: Site) -> bool:
        storage = _storage(site)
        return storage.bucket_complete and storage.bucket_height == site.height and not storage.missing

    async def _until(self, site: Site, invariant: str, goal: str, condition: Callable[[], bool]) -> None:
        """Wait for a condition. Meanwhile, follow any advice about the space."""
        # A former owner pauses between its claims for at most as long as it has met objections.
        deadline = self.loop.now + RECOVERY_SECONDS + (self.loop.now - site.hosts[0].started_at)
        while not condition():
            said = " ".join(f"{item.sync_reason} {item.bucket_problem} {item.bucket_late}" for item in site.statuses())
            if self.loop.now > deadline:
                self.fail(invariant, f"{site} never {goal}: {said}")
            if any(advice in said for advice in SPACE_ADVICE) and site.space != 2**30:
                self.reach("advice about the space")
                await grow_disk(self, site)
            await asyncio.sleep(CHECK_SECONDS)


def _storage(site: Site) -> StorageSummary:
    statuses = {status.node_id: status for status in site.statuses()}
    return storage_of(statuses, statuses, has_own_keys=True)
