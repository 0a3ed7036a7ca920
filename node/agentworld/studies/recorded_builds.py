"""Find the modules that another release has built for a study. The state root covers their code."""

from __future__ import annotations

from pathlib import Path

from agentworld.file_tracking import untracked
from agentworld.studies.display import Display
from agentworld.studies.former_results import list_former_results
from agentworld.studies.journal import ARCHIVE
from agentworld_client.audit.archive import ArchiveSource
from agentworld_core.errors import AgentWorldError
from agentworld_core.ledger.genesis import chain_from_genesis
from agentworld_core.world.modules.apply import read_artifact
from agentworld_core.world.modules.provenance import have_same_source, is_built_differently
from agentworld_core.world.modules.state_records import ArtifactRecord
from agentworld_core.world.state import StateDraft


async def read_recorded_builds(directory: Path, display: Display) -> tuple[bytes, ...]:
    """Return the code of those modules in the archives of a study and of its former results.

    A former result has the build of rules whose edit is undone. The study's own archive decides for unchanged rules.
    """
    own, former = list[bytes](), list[bytes]()
    try:
        own = await _read_modules(directory)
    except AgentWorldError as error:  # a resume needs only the journal, and replaces the archive
        display.show_notice(f"{directory}: the rules are built again, because {ARCHIVE} is unreadable: {error}")
    with untracked():  # the user may delete a former result, which must not make a sweep repeat its run
        for kept in list_former_results(directory):
            try:
                former += filter(is_built_differently, await _read_modules(kept))
            except AgentWorldError as error:
                display.show_notice(f"{kept}: its rules cannot be reused, because {ARCHIVE} is unreadable: {error}")
    missing = [code for code in former if not any(have_same_source(code, other) for other in own)]
    return (*filter(is_built_differently, own), *missing)


async def _read_modules(directory: Path) -> list[bytes]:
    """Return the code of the modules in the first state of a study's archive. An interrupted study has none."""
    if not (directory / ARCHIVE).is_file():
        return []
    with ArchiveSource(directory / ARCHIVE) as archive:
        tree = chain_from_genesis(await archive.genesis()).tree  # that of a fork has its parent's modules too
    draft, prefix = StateDraft(tree), ArtifactRecord.key()
    names = [key.removeprefix(prefix).decode() for key, _ in tree.items(prefix)]
    codes = [read_artifact(draft, name) for name in names if "/" not in name]  # the others name pieces
    return [code for code in codes if code]
