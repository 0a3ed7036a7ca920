"""Comparing a fork with its parent or a sibling finds the first difference in their actions or outcomes."""

from pathlib import Path

import pytest

from agentworld.world import World
from agentworld_client.audit.archive import ArchiveSource
from agentworld_client.audit.fork_comparison import ForkComparison, compare_forks
from agentworld_client.errors import VerificationFailed

COUNTER = Path(__file__).parents[4] / "examples" / "modules" / "counter" / "counter.wasm"


async def compared(folder: Path, one: World, other: World) -> ForkComparison | None:
    """Export two worlds and compare their archives."""
    paths = [folder / f"{number}.tar" for number in (1, 2)]
    for world, path in zip((one, other), paths, strict=True):
        world.export(path)
    with ArchiveSource(paths[0]) as first, ArchiveSource(paths[1]) as second:
        return await compare_forks(first, second)


def a_world(name: str = "world") -> World:
    world = World(COUNTER, name=name)
    world.agent("ada").act("counter.add", by=5)
    return world


@pytest.mark.quick
async def test_forks_diverge_at_the_first_differing_action(tmp_path):
    world = a_world()
    future = world.fork("other")
    for one in (world, future):
        one.agent("ada").act("counter.add", by=2)
        one.step()
    world.agent("ada").act("counter.add", by=3)
    future.agent("ada").act("counter.add", by=4)
    found = await compared(tmp_path, future, world)
    assert (found.origin.world_id, found.origin.height, found.worlds, found.alike) == (
        "world",
        2,
        ("other", "world"),
        1,
    )
    parted = found.as_dict()["parted"]
    assert [(deed["height"], deed["payload"], deed["results"]) for deed in parted] == [
        (3, {"by": 4}, {"counter": 11}),
        (5, {"by": 3}, {"counter": 10}),
    ]


async def test_the_seals_of_transcripts_are_no_difference(tmp_path):
    world = a_world()
    future = world.fork("other")
    future.agent("ada").act("object.create", object_id="record-1", data="first hash")
    for one in (world, future):
        one.agent("ada").act("counter.add", by=2)
    future.agent("ada").act("object.update", object_id="record-1", data="second hash")
    for one in (world, future):
        one.agent("ada").act("object.create", object_id="note", data=one.name)
    found = await compared(tmp_path, future, world)
    assert found.alike == 1
    assert [action["payload"]["object_id"] for action in found.as_dict()["parted"]] == ["note", "note"]


async def test_extra_action_in_the_parent_is_the_divergence_point(tmp_path):
    world = a_world()
    future = world.fork("other")
    world.agent("bob")
    for one in (world, future):
        one.step([one.agent("ada").action("message.send", to="bob", body="hello")])
    found = await compared(tmp_path, world, future)
    assert found.alike == 0
    first, second = found.as_dict()["parted"]
    assert (first["actor_id"], second["actor_id"], second["code"]) == ("bob", "ada", "not_found")


async def test_sibling_forks_match_if_one_is_a_prefix_of_the_other(tmp_path):
    world = a_world()
    futures = [world.fork(name) for name in ("one", "two")]
    for future in (*futures, futures[0]):
        future.agent("ada").act("counter.add", by=1)
    found = await compared(tmp_path, *futures)
    assert (found.worlds, found.alike, found.parted) == (("one", "two"), 1, None)


async def test_unrelated_worlds_are_not_compared(tmp_path):
    assert await compared(tmp_path, a_world(), a_world("other")) is None


async def test_origin_state_that_the_parent_never_had_is_rejected(tmp_path, monkeypatch, text_snapshot):
    world = a_world()
    future = world.fork("other")
    block = ArchiveSource.block

    async def another(source: ArchiveSource, _name: str | int) -> object:
        return await block(source, 1)

    monkeypatch.setattr(ArchiveSource, "block", another)
    with pytest.raises(VerificationFailed) as caught:
        await compared(tmp_path, world, future)
    assert str(caught.value) == text_snapshot
