"""Build the modules with which an in-process world or a fork starts."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import cached_property
from pathlib import Path
from typing import NamedTuple

from agentworld.deployed_scripts import read_deployed, restore_script
from agentworld.fast.stand_ins import build_or_postpone
from agentworld.modules import RECORDED_BUILDS, ScriptSource, build_deployed, build_module, load_modules
from agentworld.treatments import apply_parameters, find_renamed
from agentworld_core.errors import InvalidField
from agentworld_core.hashing import content_id
from agentworld_core.ids import script_id
from agentworld_core.messages import GenesisModule, manifest_of
from agentworld_core.world.tree import Tree


class Script(NamedTuple):
    """An active Python script: its code with the parameters applied, and the hash of its module."""

    code: ScriptSource
    artifact: str


class Rules:
    """The rules that a world inherits, which are none for a new one.

    ``tree`` is the inherited state, and ``replaced`` has modules that are to replace those in it. ``scripts`` has the
    files that the user has passed before, by module id. Only these may run outside the sandbox.
    """

    def __init__(
        self,
        tree: Tree,
        scripts: Mapping[str, Script] | None = None,
        replaced: Sequence[GenesisModule] = (),
        *,
        is_fork: bool = False,
    ):
        self._tree, self._scripts, self._replaced, self._is_fork = tree, scripts or {}, replaced, is_fork

    @cached_property
    def _deployed(self) -> dict[str, bytes]:
        return read_deployed(self._tree) | {module_id_of(module): module.code for module in self._replaced}

    def change(
        self,
        modules: Path | str | Iterable[Path | str],
        parameters: Mapping[str, object],
        *,
        native: bool,
        fast: bool,
        report: Callable[[InvalidField], None],
    ) -> tuple[list[GenesisModule], dict[str, Script]]:
        """Return the new modules, and all active scripts by module id.

        This builds the given files, and rebuilds each inherited script that one of the parameters applies to. A fast
        world may get stand-ins instead. ``report`` gets each change that would not have the intended effect.
        """
        loaded = load_modules(modules)
        given = [code for code in loaded if isinstance(code, ScriptSource)]
        built = [module for module in loaded if not isinstance(module, ScriptSource)]
        given_ids = {*map(module_id_of, built), *(script_id(code.path.stem) for code in given)}
        scripts = {module_id: script for module_id, script in self._scripts.items() if module_id not in given_ids}
        kept = [script.code for script in scripts.values()]
        restored = [*self._restore(given_ids | scripts.keys())] if parameters else []
        deployed = self._deployed if loaded or parameters else {}
        for old, code in apply_parameters(
            given, parameters, kept=[*kept, *restored], deployed=deployed, tree=self._tree, report=report
        ):
            if old in restored:
                built.append(build_deployed(code))
                continue
            # A fork compares each module with the inherited one, which a stand-in would never equal.
            is_new = not self._is_fork or (old in kept and code != old and not self._replaced)
            may_postpone = fast and is_new and not native and not RECORDED_BUILDS.get()
            built.append(module := build_or_postpone(code) if may_postpone else build_module(code, native=native))
            scripts[module_id_of(module)] = Script(code, content_id(module.code))
        if error := find_renamed({module_id_of(module): module.code for module in built}, deployed, given=given_ids):
            report(error)
        return built, scripts

    def list_sources(self, scripts: Mapping[str, ScriptSource]) -> Iterator[bytes]:
        """Yield the files of a world's ``scripts``, and then those of its other inherited modules."""
        for code in scripts.values():
            yield from code.sources
        for code in self._restore(set(scripts)):
            yield from code.sources

    def _restore(self, known_ids: set[str]) -> Iterator[ScriptSource]:
        for module_id, deployed in self._deployed.items():
            if module_id not in known_ids and (code := restore_script(deployed, module_id)):
                yield code


def module_id_of(module: GenesisModule) -> str:
    """Return the id in a module's manifest."""
    return str(manifest_of(module, "modules")["module_id"])
