"""The things that happen to a world with a backup. Each step returns without effect if it does not apply."""

from __future__ import annotations

import asyncio
import dataclasses
import math
import shutil
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

from agentworld_core.manifests.world_spec import RestoreSpec
from agentworld_node.backup.ownership import POLL_SECONDS, TAKEOVER_SECONDS
from agentworld_node.ledger.archive_import import import_world
from tests.simulation.nodes.backups.library import read_prefix
from tests.simulation.nodes.backups.site import Site, spec_of
from tests.simulation.nodes.backups.stores import LENIENT, Store

if TYPE_CHECKING:
    from tests.simulation.nodes.backups.life import Life

Step = Callable[["Life", Site], Awaitable[None]]
STEPS: dict[str, Step] = {}
MAX_SITES = 3
SMALL_SPACE_BYTES = (230_000, 300_000, 400_000)


def step(function: Step) -> Step:
    STEPS[function.__name__.replace("_", "-")] = function
    return function


@step
async def commit(life: Life, site: Site) -> None:
    """Commit a few or many blocks."""
    await start(life, site)
    if site.is_awake:
        await life.commit(site, life.draw.choice((1, 1, 3, 20)))


@step
async def wait(life: Life, _site: Site) -> None:
    """Let the time pass that an objection or a takeover needs."""
    await asyncio.sleep(life.draw.choice((POLL_SECONDS + 15, TAKEOVER_SECONDS + 20)))


@step
async def start(life: Life, site: Site) -> None:
    """Start a stopped site."""
    if not site.hosts:
        life.note(site.name, "starts", f"at {site.height}")
        site.start()
        await asyncio.sleep(1)


@step
async def stop(life: Life, site: Site) -> None:
    """Stop a site in order, and let it take over the backup."""
    await life.stop(site)


@step
async def stop_at_once(life: Life, site: Site) -> None:
    """Stop a site in order, and skip the takeover at once or a little later."""
    await life.stop(site, skip_after=life.draw.choice((0, 0, 20, TAKEOVER_SECONDS - 10)))


@step
async def kill(life: Life, site: Site) -> None:
    """Kill all nodes of a site."""
    life.note(site.name, "is killed", "")
    site.kill()


@step
async def freeze(life: Life, site: Site) -> None:
    """Suspend a site for a while, as a laptop that sleeps."""
    if not site.is_awake:
        return
    hosts, seconds = site.hosts, life.draw.choice((20, 100, TAKEOVER_SECONDS + 60))
    life.note(site.name, "freezes", f"for {seconds} s")
    site.disturbed_at, site.has_bucket_excuse = math.inf, True
    for host in hosts:
        host.pause()

    def resume() -> None:
        if site.hosts is hosts:
            site.disturbed_at = life.loop.now
            for host in hosts:
                host.resume()

    life.loop.call_later(seconds, resume)


@step
async def copy(life: Life, site: Site) -> None:
    """Copy a site's directory, whether or not it runs, and start the copy."""
    if len(life.sites) < MAX_SITES:
        await start(life, _copy_directory(life, site))


@step
async def drill(life: Life, site: Site) -> None:
    """Stop a site, and run a copy that is usually idle. The site returns before or after the copy has ended."""
    if len(life.sites) == MAX_SITES:
        return
    await life.stop(site)
    await start(life, copied := _copy_directory(life, site))
    if life.draw.random() < 0.25:
        await life.commit(copied, 1)
    await asyncio.sleep(TAKEOVER_SECONDS + life.draw.uniform(-5, 25))
    if life.draw.random() < 0.5:
        await start(life, site)
        await asyncio.sleep(POLL_SECONDS + 15)
    await life.stop(copied, skip_after=0)
    if life.draw.random() < 0.6:
        life.delete(copied)
    await commit(life, site)


@step
async def move(life: Life, site: Site) -> None:
    """Stop a site, and move its directory to another disk, where it is a new instance."""
    await life.stop(site, skip_after=life.draw.choice((0, math.inf)))
    moved = _copy_directory(life, site)
    moved.acknowledged = site.acknowledged
    life.delete(site)
    await start(life, moved)


def _copy_directory(life: Life, site: Site) -> Site:
    copied = life.create_site(site, f"is a copy of {site}", chain=dict(site.chain), restored=site.restored)
    for name in life.material.names:
        if site.data(name).exists():
            shutil.copytree(site.data(name), copied.data(name))
    return copied


@step
async def delete(life: Life, site: Site) -> None:
    """Delete a site, unless it is the last one."""
    if len(life.sites) > 1:
        life.delete(site)


async def _restore(
    life: Life, site: Site, *, from_snapshot: bool, is_past: bool = False, replica: bool = False
) -> None:
    """Restore a site's bucket as the command does. Often the site is stopped or lost before."""
    fate = life.draw.choice(("runs", "stops", "stops", "is lost"))
    if fate == "stops":
        await life.stop(site)
    chain, prefix, location = await life.oracles.restore(site.prefix), site.prefix, site.prefix
    if not chain or (len(life.sites) == MAX_SITES and fate != "is lost"):
        return
    height = max(1, len(chain) - life.draw.randint(1, 10)) if is_past else len(chain)
    if replica:
        life.copy_objects(site.prefix, location := life.new_prefix())
    if fate == "is lost":
        life.delete(site)
    restored = life.create_site(
        site,
        f"is restored from {location} at {height}{', from a snapshot' if from_snapshot else ''}",
        chain={key: value for key, value in chain.items() if key <= height},
        prefix=life.new_prefix() if is_past else prefix,
    )
    if from_snapshot:
        restored.restored, restored.history_prefix = RestoreSpec(from_=spec_of(location), height=height), prefix
        restored.prunes |= life.draw.random() < 0.4
        if life.draw.random() < 0.5:
            _limit_space(life, restored, life.draw.choice(SMALL_SPACE_BYTES))
    else:
        source, data = read_prefix(life.bucket, location, life.genesis_hash), restored.data(life.material.names[0])
        await import_world(source, data, work_dir=restored.folder / "import", origin="the bucket", up_to=height)
    await start(life, restored)


@step
async def restore(life: Life, site: Site) -> None:
    """Restore all blocks into a new site."""
    await _restore(life, site, from_snapshot=False)


@step
async def restore_from_snapshot(life: Life, site: Site) -> None:
    """Restore from the last snapshot, often onto a small disk."""
    await _restore(life, site, from_snapshot=True)


@step
async def restore_to_height(life: Life, site: Site) -> None:
    """Roll back to an earlier block, with a new prefix."""
    await _restore(life, site, from_snapshot=life.draw.random() < 0.7, is_past=True)


@step
async def restore_from_replica(life: Life, site: Site) -> None:
    """Restore from a copy of the bucket. The new site backs up to the original bucket."""
    await _restore(life, site, from_snapshot=life.draw.random() < 0.5, replica=True)


@step
async def change_prefix(life: Life, site: Site) -> None:
    """Move the backup to a new prefix. As the manual demands, the objects of a world that prunes are copied first."""
    prefix = life.new_prefix()
    if site.prunes:
        if life.oracles.holder(site.prefix) is not site or site.hosts:
            return  # the copy would have another instance's blocks, or lack the last pruned ones
        life.copy_objects(site.prefix, prefix)
    life.set_prefix(site, prefix)


@step
async def prune(life: Life, site: Site) -> None:
    """Enable pruning."""
    life.note(site.name, "prunes", "")
    site.prunes = True
    site.configure()


@step
async def fill_disk(life: Life, site: Site) -> None:
    """Leave a running site little or no space."""
    if site.hosts:
        used = site.hosts[0].node.ledger.persistence.used_bytes
        _limit_space(life, site, used + life.draw.choice((-10_000, 20_000, 100_000)))


def _limit_space(life: Life, site: Site, space: int) -> None:
    site.space, site.has_size_limit = space, life.draw.random() < 0.5
    life.note(site.name, "has space", f"for {space} bytes{' by its size limit' if site.has_size_limit else ''}")
    site.configure()


@step
async def grow_disk(life: Life, site: Site) -> None:
    """Give a site enough space."""
    life.note(site.name, "has space", "for everything")
    site.space = 2**30
    site.configure()


@step
async def fail_bucket(life: Life, _site: Site) -> None:
    """Let some or all requests to the bucket fail for a while."""
    rate, seconds = life.draw.choice((0.03, 0.2, 1.0)), life.draw.choice((10, 45, 200))
    life.note("bucket", "fails", f"{rate:.0%} of the requests for {seconds} s")
    life.bucket.failure_rate, life.bucket_heals_at = rate, life.loop.now + seconds


@dataclasses.dataclass(frozen=True)
class Scenario:
    """The settings of one run. The values of ``steps`` are relative weights for the random choice."""

    steps: dict[str, float]
    count: int = 12
    validators: int = 1
    first_blocks: int = 60
    writes_segments: bool = True
    store: Store = LENIENT
