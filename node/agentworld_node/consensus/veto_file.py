"""Keep a validator's vetoes over a restart, because a sender may rely on an announcement that it has made before."""

from __future__ import annotations

import asyncio
import logging
from pathlib import Path

from agentworld_core.ledger.dispute_notices import NOTICE_VALID_MS
from agentworld_core.ledger.vetoes import Vetoes
from agentworld_node.storage.filesystem import FileSystem, write_durably
from agentworld_util.clock import monotonic_ms

log = logging.getLogger(__name__)


class VetoFile:
    """A file with one action id in each line. It needs no checksum: a wrong veto ends when its action arrives."""

    def __init__(self, path: Path, vetoes: Vetoes, *, files: FileSystem):
        self._path, self._vetoes, self._files = path, vetoes, files
        self._saved_ids: frozenset[str] = frozenset()

    def load(self) -> None:
        """Restore the saved vetoes. They are firm for as long as the last notice before the restart may count."""
        try:
            content = b"" if self._files.size(self._path) is None else self._files.read(self._path)
        except OSError as error:
            log.warning(
                "failed to read %s, so this node may vote for actions that were set aside: %s", self._path, error
            )
            return
        for action_id in content.decode(errors="replace").split():
            self._vetoes.add(action_id, firm_until_ms=monotonic_ms() + 2 * NOTICE_VALID_MS)

    async def save(self) -> bool:
        """Write the vetoes if there are new ones. Return whether all of them are on the disk."""
        action_ids = list(self._vetoes)
        if self._saved_ids.issuperset(action_ids):
            return True
        content, temporary = "\n".join(action_ids).encode(), self._path.with_suffix(".new")
        try:
            await asyncio.to_thread(write_durably, self._files, self._path, content, temporary=temporary)
        except OSError as error:
            log.warning("failed to write %s, so this node sets no action aside for now: %s", self._path, error)
            return False
        self._saved_ids = frozenset(action_ids)
        return True
