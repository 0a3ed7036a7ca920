"""A world of 0.5.0 whose results depend on faults of its interpreter keeps them until its module is built again."""

import tarfile
from pathlib import Path

import pytest

from agentworld.embedded_source import restore_files
from agentworld_control.modules.build import BuiltModule
from agentworld_core.hashing import content_id
from agentworld_core.world.modules.manifest import ORDER_EXPORT
from agentworld_core.world.modules.provenance import CURRENT_RELEASE, have_same_source
from agentworld_supervisor.module_build import build_source
from tests.compat.conftest import RELEASE_6
from tests.unit.agentworld.test_parameters import invoke
from tests.unit.control.test_lost_build import REVISION, ControlPlane, World, step


@pytest.fixture
def recorded(tmp_path) -> Path:
    with tarfile.open(RELEASE_6 / "order.tar.xz") as archive:
        for item in archive:
            (tmp_path / item.name).write_bytes(archive.extractfile(item).read())
    return tmp_path


def rebuild(source: bytes) -> BuiltModule:
    return build_source({"herd.py": source}, "herd.py", {})


def test_the_world_replays_to_its_root(recorded):
    result = invoke("verify", recorded / "export.tar", "--replay")
    assert result.exit_code == 0, result.output
    assert "1be1dd5a5b2d637cc5c1111da3100184e850f008c8705598cef6cf39e947f16e" in result.output


def test_debug_shows_what_a_rebuild_would_change(recorded):
    output = invoke("debug", "--from", 1, recorded / "herd.py", "--source", recorded / "export.tar").output
    assert "abcfghlamb" in output
    assert "dictionary changed size during iteration" in output
    assert "herd.pair" in output


def test_the_source_of_the_module_is_restored(recorded):
    code = (recorded / "herd.wasm").read_bytes()
    restored = restore_files(code)["herd.py"]
    assert b"[*moved, name]" in restored
    assert have_same_source(code, rebuild(restored).code)


async def test_an_upgrade_alone_does_not_replace_the_module(recorded):
    code, rebuilt = (recorded / "herd.wasm").read_bytes(), rebuild((recorded / "herd.py").read_bytes())
    assert (rebuilt.built_by, rebuilt.code == code) == (CURRENT_RELEASE, False)
    exports = [name for name in rebuilt.manifest["exports"] if name != ORDER_EXPORT]
    manifest = {**rebuilt.manifest, "wasm_hash": content_id(code), "exports": exports}
    world = World(recorded, [BuiltModule(code, manifest, True, ())])
    await world.start()
    try:
        state, recovered = await step(ControlPlane(world), rebuilt, revision=f"{REVISION}old")
        assert (state.built_by, recovered, await world.proposals()) == ("0.5.0", [code], [])
    finally:
        await world.stop()
