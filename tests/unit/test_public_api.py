"""The API page, the modules' ``__all__`` and the imports that the manual shows agree."""

import importlib
import re

from reference.python_api import MODULES
from tests.readme import ROOT

IMPORT = re.compile(r"^\s*from (agentworld[\w.]*) import (\([^)]*\)|[\w, ]+)", re.MULTILINE)


def test_the_manual_and_the_examples_import_only_listed_names():
    listed = {(module, name) for module in MODULES for name in importlib.import_module(module).__all__}
    patterns = ("README.md", "docs/**/*.md", "examples/**/*.py", "examples/**/*.md")
    texts = [path.read_text(encoding="utf-8") for pattern in patterns for path in ROOT.glob(pattern)]
    imports = {
        (module, name.split()[0])
        for text in texts
        for module, names in IMPORT.findall(text)
        for name in names.strip("()").split(",")
        if name.strip()
    }
    assert ("agentworld.world", "World") in imports
    assert sorted(imports - listed) == []
