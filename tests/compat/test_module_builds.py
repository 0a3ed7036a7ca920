"""The modules that earlier releases have built are recognized, and only a request replaces them."""

from __future__ import annotations

import dataclasses
import tarfile
from pathlib import Path
from typing import Any

import pytest
import yaml

from agentworld_control.modules.build import BuiltModule, decode_build_output
from agentworld_core.world.modules import provenance
from agentworld_supervisor.module_build import build_source
from tests.compat.conftest import RELEASE_3, RELEASE_4, RELEASE_5, RELEASE_6, RELEASE_7, RELEASE_8, RELEASES
from tests.counter import CODE

RULES = (
    b"from agentworld import on\nfrom rates import BASE\nTAX = 1\n@on('town.pay')\ndef pay(state, action):\n    pass\n"
)


@dataclasses.dataclass(frozen=True)
class Released:
    """A build that a released supervisor has stored, with its inputs."""

    module: BuiltModule
    source: bytes
    parameters: dict[str, Any]

    @classmethod
    def read(cls, archive: Path, module_id: str) -> Released:
        with tarfile.open(archive) as tar:
            wanted = [item for item in tar if item.name.endswith((".build", ".py", "manifests/world.yaml"))]
            files = {Path(item.name).suffix: tar.extractfile(item).read() for item in wanted}
        (spec,) = [item["spec"] for item in yaml.safe_load_all(files[".yaml"]) if item["kind"] == "WorldModule"]
        return cls(decode_build_output(files[".build"], module_id), files[".py"], spec.get("parameters", {}))

    def rebuild(self, addition: bytes = b"") -> BuiltModule:
        entry = f"{self.module.module_id}.py"
        return build_source({entry: self.source + addition}, entry, self.parameters)


@pytest.mark.parametrize(
    ("archive", "module_id", "release", "lacks_fixes"),
    [
        (RELEASE_3 / "protected.tar.xz", "auction", "0.2.0", True),
        (RELEASE_4 / "tickets.tar.xz", "pond", "0.3.0", False),
        (RELEASE_5 / "tickets.tar.xz", "pond", "0.4.0", False),
        (RELEASE_6 / "tickets.tar.xz", "pond", "0.5.0", False),
        (RELEASE_7 / "tickets.tar.xz", "pond", "0.6.0", False),
        (RELEASE_8 / "tickets.tar.xz", "pond", "0.7.0", False),
    ],
    ids=["0.2.0", "0.3.0", "0.4.0", "0.5.0", "0.6.0", "0.7.0"],
)
def test_a_released_build_names_its_release_and_its_source(archive, module_id, release, lacks_fixes):
    released = Released.read(archive, module_id)
    assert (released.module.built_by, bool(provenance.describe_missing_fixes(release))) == (release, lacks_fixes)
    assert provenance.have_same_source(released.module.code, released.rebuild().code)
    assert not provenance.have_same_source(released.module.code, released.rebuild(b"OTHER = 1\n").code)


def test_releases_that_share_an_interpreter_build_identical_modules():
    """Otherwise ``builtBy`` could not tell whether a module has a fix. A changed rule API needs a new interpreter."""
    released = Released.read(RELEASES[-1] / "tickets.tar.xz", "pond")
    rebuilt = released.rebuild()
    assert (rebuilt.code == released.module.code) == (rebuilt.built_by == released.module.built_by)


def test_the_current_build_names_its_interpreter_and_covers_imports_and_parameters():
    def build(rates: bytes = b"BASE = 1\n", **parameters: int) -> BuiltModule:
        return build_source({"town.py": RULES, "rates.py": rates}, "town.py", parameters)

    module = build()
    # A new interpreter needs an entry with its fingerprint in provenance._RELEASES.
    assert module.built_by == provenance.CURRENT_RELEASE, provenance.interpreter_fingerprint(module.code)
    assert not provenance.have_same_source(module.code, build(b"BASE = 2\n").code)
    assert not provenance.have_same_source(module.code, build(TAX=2).code)


@pytest.mark.parametrize(
    ("code", "release"),
    [
        (CODE, ""),
        (b"", ""),
        (CODE[:20] + b"<agentworld>\0", "0.1.0"),
        (CODE[:20] + b"<agentworld>\0accepts_floats", "unknown"),
    ],
    ids=["webassembly", "empty", "without-floats", "with-floats"],
)
def test_other_code_is_not_taken_for_a_known_build(code, release):
    assert provenance.release_of(code) == release
    assert not provenance.have_same_source(code, code)
