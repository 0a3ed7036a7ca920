"""The promises about backups. They are judged from the objects in the bucket and from who has written them."""

from __future__ import annotations

import contextvars
import dataclasses
import math
import re
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any

from agentworld_client.bucket import layout
from agentworld_client.bucket.owners import CLAIM, OBJECTION, OWNER, parse_owners
from agentworld_client.bucket.restorable import check_restorable
from agentworld_core.errors import AgentWorldError
from agentworld_core.ledger.block import block_hash_of
from agentworld_node.backup.ownership import CANDIDATE_POLL_SECONDS, TAKEOVER_SECONDS
from agentworld_node.ledger.blocks import result_refs
from tests.simulation.nodes.backups.bucket import Request
from tests.simulation.nodes.backups.library import read_prefix
from tests.simulation.nodes.backups.site import Host, Site
from tests.simulation.nodes.backups.stores import Refusal
from tests.simulation.nodes.loop import PROCESS
from tests.simulation.nodes.sizes import RETAINED_SNAPSHOTS

if TYPE_CHECKING:
    from tests.simulation.nodes.backups.life import Life

ORACLES = {
    "SAVED": "after an orderly stop, a restore has every acknowledged action, or the stop has said what is missing",
    "LIVING": "a copy never changes what a living original's restore gives",
    "DRILL": "a copy that has seen its original alive never writes to its backup",
    "RESUMES": "the only running instance gets a complete backup without help, unless the bucket has foreign blocks",
    "CLAIMED": "the status claims a backup only if a restore would succeed",
    "RUNS": "background work never stops a world",
    "ADVICE": "the advice in every error works",
    "REQUESTS": "requests grow with the number of segments, not of blocks",
    "STORE": "neither the rules of a store nor a few seconds of throttling make a node report an error",
}
REQUESTS_PER_SEGMENT = 6
REQUESTS_PER_PAGE = 12
THROTTLED_ATTEMPTS = 20


@dataclasses.dataclass
class Meter:
    """The requests of one piece of background work, and the segments that it has read."""

    requests: int = 0
    segments: set[str] = dataclasses.field(default_factory=set)


_METER: contextvars.ContextVar[Meter | None] = contextvars.ContextVar("meter", default=None)


class Oracles:
    def __init__(self, life: Life):
        self._life = life
        self._owners: dict[str, list[Site]] = {}
        """By prefix: the sites that have written a record as its owner, in order."""
        self._refused: dict[tuple[str, str], float] = {}
        """By prefix and instance: the time of an objection by an owner to a site that did not claim before it."""
        self._taken_at: dict[str, float] = {}
        """By prefix: the time at which its holder has taken it."""
        self._listed_at: dict[Host, float] = {}
        """The time at which each node has last listed the records."""
        self._restored: dict[str, tuple[int, dict[int, str]]] = {}
        self._uploads = 0
        self._throttled = Counter()
        self._false_claims: set[Host] = set()
        life.bucket.on_request, life.bucket.on_upload = self._note_request, self._note_upload
        life.bucket.on_outage = self._note_outage

    # The bucket

    def holder(self, prefix: str) -> Site | None:
        return next(reversed(self._owners.get(prefix, [])), None)

    def is_refused(self, site: Site) -> bool:
        return (site.prefix, site.instance.id) in self._refused

    def note_copy(self, source: str, target: str) -> None:
        """Record that the objects of a prefix have been copied, possibly without the later records."""
        sites = {site.instance.id: site for site in self._owners.get(source, [])}
        records = parse_owners(self._life.bucket.under(target)).select(OWNER, "")
        self._owners[target] = [sites[record.subject] for record in records if record.subject in sites]
        self._refused |= {(target, key[1]): time for key, time in self._refused.items() if key[0] == source}

    def _note_outage(self) -> None:
        site = PROCESS.get().site
        site.disturbed_at, site.has_bucket_excuse = max(site.disturbed_at, self._life.loop.now), True

    def _note_request(self, request: Request, refusal: Refusal | None) -> None:
        """Count the requests that the product has chosen to send, and the segments that they read."""
        path, target = request.path, (PROCESS.get(), request.method, request.path)
        if refusal is not None and refusal == self._life.bucket.store.throttled:
            self._life.reach("throttled request")
            # The store has caused these attempts. They have a limit of their own, and only the last one is a request.
            self._throttled[target] += 1
            if self._throttled[target] > THROTTLED_ATTEMPTS:
                self._life.fail("REQUESTS", f"{PROCESS.get().name} repeats a request for {path} without growing pauses")
            return
        self._throttled.pop(target, None)
        if refusal is None and path.rstrip("/").endswith("/owners"):
            self._listed_at[PROCESS.get()] = self._life.loop.now
        if request.is_extra:
            return
        PROCESS.get().requests += 1
        if refusal is None and (meter := _METER.get()) is not None:  # a retry takes the place of a failed request
            meter.requests += 1
            if path.endswith(".gz") and "/segments/" in path and path in self._life.bucket.objects:
                meter.segments.add(path)

    def _note_upload(self, path: str) -> None:
        self._uploads += 1
        self._check_upload(PROCESS.get().site, path)

    def check_log(self, host: Host, message: str) -> None:
        if re.search(r"the bucket \S+ at http", message) and not host.site.has_bucket_excuse:
            self._life.fail("STORE", f"{host.name} logs: {message}")

    def _check_upload(self, site: Site, path: str) -> None:
        life, prefix = self._life, path.partition("/")[0]
        owners, holder = self._owners.setdefault(prefix, []), self.holder(prefix)
        record = next(iter(parse_owners([path]).records), None)
        if record is not None:
            life.note(site.name, "writes", f"{prefix}: {record.kind} of {record.subject[-4:]}{record.instance_id[32:]}")
        if record is not None and record.kind == OBJECTION:
            claims = parse_owners(life.bucket.under(prefix)).select(CLAIM, "")
            ranks = {claim.instance_id: claim.term for claim in reversed(claims)}
            if ranks.get(site.instance.id, 0) <= ranks.get(record.subject, 0):
                self._refused.setdefault((prefix, record.subject), life.loop.now)
            life.reach("objection to a copy" if (prefix, record.subject) in self._refused else "objection to a return")
        elif record is not None and record.kind == OWNER and (rival := self._crossed_record(site, prefix)):
            life.reach(f"takeover that crosses an {rival}")  # the holder stays, so this site may write nothing else
        elif record is not None and record.kind == OWNER:
            if holder not in (None, site):
                life.reach("backup taken back" if site in owners else "backup taken over")
                runs = holder.prefix == prefix and life.loop.now - holder.disturbed_at > TAKEOVER_SECONDS
                if runs and not self._is_tied(prefix):
                    life.fail("LIVING", f"{site} has taken the backup from {holder}, which runs")
            if (prefix, site.instance.id) in self._refused and site.disturbed_at < life.loop.now - TAKEOVER_SECONDS:
                life.fail("DRILL", f"{site} has taken over {prefix} after an objection")
            if holder is not site:
                self._taken_at[prefix] = life.loop.now
            owners.append(site)
        elif "/owners/" not in path and holder not in (None, site):
            life.fail("LIVING", f"{site} has written {path}, which belongs to {holder}")

    def _crossed_record(self, site: Site, prefix: str) -> str | None:
        """Return the kind of a rival's record that has arrived since a node has just listed the records, if any."""
        listed_at = self._listed_at.get(PROCESS.get(), -math.inf)
        if listed_at <= self._life.loop.now - CANDIDATE_POLL_SECONDS:
            return None
        if listed_at < self._refused.get((prefix, site.instance.id), -math.inf):
            return OBJECTION
        return OWNER if self.holder(prefix) is not site and listed_at < self._taken_at.get(prefix, -math.inf) else None

    def _is_tied(self, prefix: str) -> bool:
        """Return whether the last two takeovers have crossed, so that both sites have to claim again."""
        records = parse_owners(self._life.bucket.under(prefix)).select(OWNER, "")
        return len({record.subject for record in records if record.term == records[-1].term}) > 1

    async def restore(self, prefix: str) -> dict[int, str]:
        """Return the hashes of the blocks that a restore would give. Fails the run if one would fail or lose blocks."""
        uploads, (known_at, before) = self._uploads, self._restored.get(prefix, (-1, {}))
        if known_at == uploads:
            return before
        source, chain = read_prefix(self._life.bucket, prefix, self._life.genesis_hash), dict[int, str]()
        try:
            if await source.tip() is not None:
                height = (await check_restorable(source)).height
                while len(chain) < height:
                    for bundle in await source.blocks(len(chain) + 1) or [await source.block(len(chain) + 1)]:
                        chain[bundle.block.height] = block_hash_of(bundle.block)
                        for ref in result_refs(bundle.block):
                            await source.blob(ref.blob_hash, height=ref.height)
        except AgentWorldError as error:
            self._life.fail("CLAIMED", f"a restore from {prefix} fails: {error}")
        if not before.items() <= chain.items():
            self._life.fail("LIVING", f"a restore from {prefix} no longer gives its first {len(before)} blocks")
        self._restored[prefix] = uploads, chain
        return chain

    async def has_foreign_blocks(self, site: Site) -> bool:
        return not (await self.restore(site.prefix)).items() <= site.chain.items()

    async def _saved_height(self, site: Site) -> int:
        chain = await self.restore(site.prefix)
        return max((height for height, block_hash in chain.items() if site.chain.get(height) == block_hash), default=0)

    # Stops and statuses

    async def check_stop(self, site: Site, report: str | None, *, must_save: bool) -> None:
        saved, fail = await self._saved_height(site), self._life.fail
        claimed = int(match[1]) if (match := re.search(r"lacks the blocks after (\d+)", report or "")) else 0
        if report is None:
            fail("SAVED", f"no node of {site} has reported on its backup")
        elif saved < site.acknowledged and (must_save or not report):
            fail("SAVED", f"{site} has acknowledged block {site.acknowledged}, the bucket ends at {saved}: {report}")
        elif claimed > saved:
            fail("SAVED", f"the bucket has the blocks of {site} up to {saved}, but {report}")

    def open_claims(self, site: Site) -> set[str]:
        """Return the claims of other sites that the owner of a prefix has not answered."""
        owners = parse_owners(self._life.bucket.under(site.prefix))
        answered = owners.instance_ids(OBJECTION, "") | owners.instance_ids(OWNER, "")
        signaled = {other.instance.id for other in self._life.sites if other.has_signaled and other is not site}
        return (owners.instance_ids(CLAIM, "") & signaled) - answered if self.holder(site.prefix) is site else set()

    async def check_statuses(self, site: Site) -> None:
        """Check the claims of the running nodes. A node may take a few seconds to notice a takeover."""
        for host in site.hosts:
            if not (site.is_awake and host.alive) or host.node.bucket.spec().prefix != site.prefix:
                continue
            status, prefix = host.status(), site.prefix
            if (
                site.prunes
                and host.node.pruner.is_enabled
                and "enable spec.storage.pruneToBucket" in status.sync_reason
            ):
                self._life.fail("ADVICE", f"{host.name} prunes already, but says: {status.sync_reason}")
            if status.bucket_height and status.bucket_height > await self._saved_height(site) and prefix == site.prefix:
                self._life.fail("CLAIMED", f"{host.name} claims a backup up to block {status.bucket_height}")
            if not (status.bucket_complete and await self.has_foreign_blocks(site)):
                self._false_claims.discard(host)
            elif host in self._false_claims:
                self._life.fail("CLAIMED", f"{host.name} claims a complete backup, which has another history")
            else:
                self._false_claims.add(host)

    # Background work

    def watch(self, host: Host) -> None:
        """Measure the work with which a starting node gets its history."""
        node, site, life = host.node, host.site, self._life
        ledger, backfill, prunes_from_start = node.ledger, node.history._backfill_batch, site.prunes

        async def fetch_batch(lowest: int) -> None:
            before, first = (ledger.full, ledger.height, site.space), ledger.first_height
            await backfill(lowest)
            await ledger.persistence.check_space()
            if ledger.full and before == (False, ledger.height, site.space):
                life.fail("RUNS", f"the backfill of {host.name} has filled its disk")
            kept = RETAINED_SNAPSHOTS * ledger.genesis.parameters.snapshot_interval + layout.PAGE_ROWS
            has_history = prunes_from_start and site.prunes and site.prefix == site.history_prefix
            if has_history and ledger.first_height < min(first, before[1] - kept):
                life.fail("RUNS", f"{host.name} stores block {ledger.first_height}, which it would prune")

        node.history._backfill_batch = self._metered(host, "backfill", fetch_batch)
        node.pruner._verify_missing_page = self._metered(host, "verification", node.pruner._verify_missing_page)
        node.pruner._verify_page = self._metered(host, "pruning", node.pruner._verify_page)

    def _metered(self, host: Host, name: str, work: Callable[..., Awaitable[Any]]) -> Callable[..., Awaitable[Any]]:
        async def run(*arguments: Any) -> Any:
            token = _METER.set(meter := Meter())
            try:
                result = await work(*arguments)
            finally:
                _METER.reset(token)
            if meter.requests:
                self._life.reach(f"{name} in the bucket")
            pages = max(1, len({path.rpartition("/")[0] for path in meter.segments}))
            limit = REQUESTS_PER_SEGMENT * len(meter.segments) + REQUESTS_PER_PAGE * pages
            if self._life.writes_segments and meter.requests > limit:
                message = f"{meter.requests} requests for {len(meter.segments)} segments"
                self._life.fail("REQUESTS", f"the {name} of {host.name} took {message}")
            return result

        return run

    def check_requests(self, host: Host) -> None:
        """Check all requests of a node against its time, and against the segments of all prefixes."""
        segments = sum(path.endswith(".gz") and "/segments/" in path for path in self._life.bucket.objects)
        seconds = self._life.loop.now - host.started_at
        if self._life.writes_segments and host.requests > 100 + 30 * segments + 2 * seconds:
            self._life.fail("REQUESTS", f"{host.name} sent {host.requests} requests in {seconds:.0f} s")
