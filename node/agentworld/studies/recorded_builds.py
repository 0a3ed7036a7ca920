"""Find the modules that another release has built for a study. The state root covers their code."""

from __future__ import annotations

from pathlib import Path

from agentworld.studies.display import Display
from agentworld.studies.journal import ARCHIVE
from agentworld_client.audit.archive import ArchiveSource
from agentworld_core.errors import AgentWorldError
from agentworld_core.ledger.genesis import chain_from_genesis
from agentworld_core.world.modules.apply import read_artifact
from agentworld_core.world.modules.provenance import CURRENT_RELEASE, release_of
from agentworld_core.world.modules.state_records import ArtifactRecord
from agentworld_core.world.state import StateDraft


async def read_recorded_builds(directory: Path, display: Display) -> tuple[bytes, ...]:
    """Return the code of those modules in the first state of a study's archive. An interrupted study has no archive."""
    if not (directory / ARCHIVE).is_file():
        return ()
    try:
        with ArchiveSource(directory / ARCHIVE) as archive:
            tree = chain_from_genesis(await archive.genesis()).tree  # that of a fork has its parent's modules too
    except AgentWorldError as error:  # a resume needs only the journal, and replaces the archive
        display.show_notice(f"{directory}: the rules are built again, because {ARCHIVE} is unreadable: {error}")
        return ()
    draft, prefix = StateDraft(tree), ArtifactRecord.key()
    names = [key.removeprefix(prefix).decode() for key, _ in tree.items(prefix)]
    codes = [read_artifact(draft, name) for name in names if "/" not in name]  # the others name pieces
    return tuple(code for code in codes if code and release_of(code) not in ("", CURRENT_RELEASE))
