"""A stored module can have statements around its star import that the build no longer writes."""

from pathlib import Path

from agentworld.debugging.deployed_code import has_source
from agentworld.embedded_source import read_files, restore_files
from agentworld.modules import ScriptSource
from agentworld_core.world.modules.provenance import have_same_source, is_built_differently
from agentworld_sandbox import rewrites
from agentworld_sandbox.scripts import build_script

SOURCE = b"from agentworld import *\n@on('x.run')\ndef run(state, action):\n    return choice([1, 2])\n"
NAMES = ("choice", "gauss", "randint", "random", "sample", "sha256", "shuffle", "uniform", "view")


def guard_star_import(edits, node):
    """Rewrite the statement as 0.6.0 did."""
    if node.module == "agentworld" and node.names[0].name == "*":
        own_names = f"{{name: globals()[name] for name in {NAMES!r} if name in globals()}}"
        edits.insert(edits.start(node), f"_own_names_of_script = {own_names}; ".encode())
        edits.insert_closing(edits.end(node), b"; globals().update(_own_names_of_script)")


def test_a_module_with_the_guard_has_the_same_source_but_another_build(monkeypatch):
    current, edited = (build_script("x.py", source)[0] for source in (SOURCE, SOURCE + b"OTHER = 1\n"))
    with monkeypatch.context() as patch:
        patch.setattr(rewrites, "_rewrite_import", guard_star_import)
        stored, _ = build_script("x.py", SOURCE)
    assert b"_own_names_of_script" in read_files(stored)["x.py"].text
    assert restore_files(stored) == restore_files(current) == {"x.py": SOURCE}
    assert (have_same_source(stored, current), have_same_source(stored, edited)) == (True, False)
    assert has_source(stored, ScriptSource(Path("x.py"), SOURCE, {}))
    assert (is_built_differently(stored), is_built_differently(current)) == (True, False)
