"""Replace timing constants in every Python process that has this directory on its PYTHONPATH. See ``delays``.

Each constant is replaced as soon as its module has been executed, so that ``from module import CONSTANT`` gets the new
value too. A process that never imports the module is not affected.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType

DELAYS: dict[str, dict[str, float]] = json.loads(os.environ.get("SHORT_DELAYS", "{}"))


class Loader(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        for name, value in DELAYS[self.name].items():
            setattr(module, name, value)


class Finder:
    def find_spec(self, name: str, path: Sequence[str] | None, _target: ModuleType | None = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path) if name in DELAYS else None
        if spec is not None and spec.origin is not None:
            spec.loader = Loader(name, spec.origin)
        return spec


sys.meta_path.insert(0, Finder())
