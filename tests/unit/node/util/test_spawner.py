"""``Spawner`` starts tasks while its task group is open, and silently drops them once the group shuts down."""

import asyncio

import pytest

from agentworld_node.util.aio import Spawner


class _Stopped(Exception):
    pass


async def test_spawn_during_or_after_shutdown_is_ignored():
    spawner, began = Spawner(), []

    async def work() -> None:
        began.append(True)

    async def take_messages() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            spawner.spawn(work(), name="late")

    async def end() -> None:
        async with asyncio.TaskGroup() as tasks:
            spawner.open(tasks)
            tasks.create_task(take_messages())
            await asyncio.sleep(0)
            raise _Stopped

    with pytest.raises(ExceptionGroup) as ended:
        await end()
    assert [type(error) for error in ended.value.exceptions] == [_Stopped]
    spawner.spawn(work(), name="later still")
    assert began == []


async def test_spawn_before_open_raises(text_snapshot):
    async def work() -> None: ...

    with pytest.raises(RuntimeError) as caught:
        Spawner().spawn(work(), name="early")
    assert str(caught.value) == text_snapshot
