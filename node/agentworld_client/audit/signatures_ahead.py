"""Verify the actions of later blocks on a second core while a replay executes the current one."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager

from agentworld_core.ledger.validate import Verified
from agentworld_core.messages import BlockBundle
from agentworld_core.world.actions import verify_envelopes_natively

_MIN_ACTIONS = 8
"""Passing a smaller block to a thread takes longer than verifying it."""


@contextmanager
def verifying_ahead(bundles: Sequence[BlockBundle], world_id: str) -> Iterator[Iterator[Verified | None]]:
    """Yield an iterator that has, for each block, the actions that are known to be valid, or None.

    The thread only accepts actions. The replay checks all others itself, and so reports their errors.
    """
    thread = ThreadPoolExecutor(1, thread_name_prefix="agentworld-signatures")
    try:
        futures: list[Future[list[str]] | None] = [
            thread.submit(verify_envelopes_natively, actions, world_id, ()) if len(actions) >= _MIN_ACTIONS else None
            for actions in (bundle.batch.actions for bundle in bundles)
        ]
        yield (None if future is None else frozenset(future.result()).__contains__ for future in futures)
    finally:
        thread.shutdown(cancel_futures=True)
