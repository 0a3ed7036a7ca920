"""Rules that nodes accept also work in an in-process world, however many and large they are."""

import pytest
from typer.testing import CliRunner

from agentworld.world import PROTOCOL_VERSION, World
from agentworld_cli.app import app
from agentworld_core.errors import InvalidField

RULE = '@on("{0}.go")\ndef go(state, action):\n    return len(TEXT)\n'
MANY_KINDS = 'for number in range(300):\n    on(f"long.a{number}")(go)\n'


def create_script(name: str, *, size: int = 0, more: str = "") -> str:
    return f"from agentworld import on\nTEXT = '{'x' * size}'\n{RULE.format(name)}{more}"


@pytest.mark.parametrize("mode", [{}, {"fast": True}, {"native": True}], ids=["signed", "fast", "native"])
def test_a_world_takes_ten_scripts(save_script, mode):
    world = World([save_script(f"part{n}.py", create_script(f"part{n}")) for n in range(10)], strict=True, **mode)
    assert world.agent("ada").act("part9.go").results == {"part9": 0}
    assert world.verify().actions == 2


def test_a_module_of_3_mib_works_in_archives_forks_and_the_debugger(tmp_path):
    script, archive = tmp_path / "long.py", tmp_path / "run.tar"
    script.write_text(create_script("long", size=1_400_000, more=MANY_KINDS))
    world = World(script, strict=True)
    world.agent("ada").act("long.a299")
    world.export(archive)
    assert archive.stat().st_size > 3 * 2**20
    script.write_text(script.read_text().replace("len(TEXT)", "len(TEXT) + 1"))
    for fork in (world.fork("other", script), World.from_source(archive, script)):
        assert fork.agent("ada").act("long.go").results == {"long": 1_400_001}
    debugged = CliRunner().invoke(app, ["debug", "--source", str(archive), "--from", "1", str(script)])
    assert "1 of 1 actions" in debugged.output
    options = ["--source", str(archive), "--as", "other", "--module", str(script), "--data", str(tmp_path / "other")]
    assert (forked := CliRunner().invoke(app, ["fork", *options])).exit_code == 0, forked.output


@pytest.mark.parametrize(
    ("size", "more", "message"), [(300_000, "", "917504 bytes together"), (0, MANY_KINDS, "0 to 16 items")]
)
def test_version_7_keeps_its_limits(save_script, size, more, message):
    with PROTOCOL_VERSION.set(7), pytest.raises(InvalidField, match=message):
        World(save_script("long.py", create_script("long", size=size, more=more)))
