"""``agentworld debug``, and the payloads that other commands show."""

import json
import re
import subprocess
import warnings
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from agentworld.world import World
from agentworld_cli.commands import debug
from agentworld_cli.dev.origins import Origins
from agentworld_cli.dev.target import dev_world_dir
from agentworld_cli.local_worlds import LocalWorld
from tests import processes
from tests.unit.agentworld.test_rule_guides import QUICK_START, TESTING, example
from tests.unit.cli.test_cli import ada, background, invoke, lines, material, node
from tests.unit.node.storage.format_v1_dirs import unpack

__all__ = ["ada", "background", "material", "node"]  # fixtures

# Unlike the lake of the manual, this one has a beat, and fails for a payload of the wrong type.
LAKE = """\
from agentworld import chance, emit, every_beat, on, refuse, start

start({"stock": 10_000})


@on("lake.fish")
def fish(state, action):
    wanted = action.payload["fish"]
    if not 1 <= wanted <= 100:
        refuse("one catch is 1 to 100 fish")
    state["stock"] -= wanted
    emit("lake.caught", agent=action.actor, fish=wanted)
    return state["stock"]


@every_beat(10)
def grow(state):
    state["stock"] += chance(6)
"""
ESCAPES = "\x1b[2J\x9b[bold]"


def run_debug(*words: object, text: str = "") -> subprocess.CompletedProcess[str]:
    """Run the command in its own process, where pytest has not replaced pdb."""
    return processes.run([*processes.CLI, "debug", *words], typed=text)


@pytest.fixture(scope="module")
def recording(tmp_path_factory):
    folder = tmp_path_factory.mktemp("recording")
    (folder / "lake.py").write_text(LAKE)
    world = World([folder / "lake.py"], fuel_limit=10_000_000, strict=False)
    agent = world.agent("ada")
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", ".*TypeError")
        small, large, failed = world.step([agent.action("lake.fish", fish=fish) for fish in (3, 80, ESCAPES)])
    world.step(ms=10_000)
    world.export(folder / "bug.tar")
    return SimpleNamespace(archive=folder / "bug.tar", small=small, large=large, failed=failed, height=world.height)


@pytest.fixture
def lake(recording, tmp_path, monkeypatch):
    """The recording, with bug.tar and lake.py in the working directory."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("PYTHONBREAKPOINT", raising=False)
    Path("lake.py").write_text(LAKE)
    Path("bug.tar").symlink_to(recording.archive)
    return recording


def insert(statement):
    Path("lake.py").write_text(LAKE.replace("    if not 1", f"    {statement}\n    if not 1"))


def test_action_and_beat_have_their_recorded_outcomes(lake):
    shown = invoke("debug", lake.small.action_id[:8], "lake.py", "-s", "bug.tar").stdout
    assert "The outcome is the same as recorded\nresult   ok; lake returned 9997" in shown
    (beat,) = lines(invoke("debug", lake.height, "lake.py", "-s", "bug.tar", "-ojson"))
    assert (beat["kind"], beat["same"]) == ("step.beat", True)


def test_prints_and_debuggers_corrupt_neither_json_nor_the_terminal(lake):
    insert("print(wanted); breakpoint()")
    typed = "p 6 * 7\nc\nprint('dead', wanted)\nc\n"
    done = run_debug(lake.failed.action_id, "lake.py", "-s", "bug.tar", "--pdb", "-ojson", text=typed)
    assert json.loads(done.stdout)["prints"].startswith(f"{ESCAPES}\n")
    assert "(Pdb) 42" in done.stderr
    assert r"dead \x1b[2J" in done.stderr
    assert not {"\x1b", "\x9b"} & set(done.stderr)


@pytest.mark.parametrize("statement", ["raise ValueError(wanted)", "refuse(wanted)", "print(wanted); return wanted"])
def test_text_of_an_agent_is_escaped(lake, statement):
    insert(statement)
    for target in (lake.failed.action_id, "--from=1"):
        shown = invoke("debug", target, "lake.py", "-s", "bug.tar").output
        assert r"[2J\x9b[bold]" in shown
        assert not {"\x1b", "\x9b"} & set(shown)


def test_exit_code_of_a_range_tells_differences_from_errors_and_from_no_check(lake, monkeypatch):
    words = ("debug", "lake.py", "-s", "bug.tar")
    assert invoke(*words, "--from", 1).exit_code == 0
    assert invoke(*words, "--to", 1).exit_code == 6
    Path("lake.py").write_text(LAKE.replace("100", "50"))
    result = invoke(*words, "--from", 1, "-ojson")
    assert result.exit_code == 5
    assert [change["action_id"] for change in json.loads(result.stdout)["changes"]] == [lake.large.action_id]
    monkeypatch.setattr(debug, "MAX_LISTED", 1)
    insert("return 0")
    assert "and 2 more" in invoke(*words, "--from", 1).stdout
    insert("(")
    assert invoke(*words, "--from", 1).exit_code == 1


@pytest.mark.parametrize(
    ("words", "code", "text"),
    [
        ("", 2, "Give an action's ID"),
        ("lake.py", 1, "add --from 1"),
        ("1 lake.py", 1, "beat"),
        ("3 pond.py", 1, "pond.py"),
        ("a" * 64, 1, "right world"),
        ("3 --pdb", 1, "add the file"),
        ("--from 1", 1, "add the file"),
        ("3 --from 1", 2, "give only files"),
        ("lake.py --from 2 --to 1", 2, "less than"),
        ("lake.py --from 1 --pdb", 2, "one action"),
    ],
)
def test_mistake_is_explained(lake, words, code, text):
    result = invoke("debug", *words.split(), "-s", "bug.tar")
    assert (result.exit_code, text in result.stderr) == (code, True), result.output


def test_the_guide_shows_the_real_output(tmp_path, monkeypatch):
    def check(command, *words):
        # The heights and IDs of a development world depend on the time.
        documented = TESTING.partition(f"$ agentworld debug {command}\n")[2].partition("```")[0]
        parts = re.split(r"\w*…\n|(?<=Block )\d+|(?<=blocks 1 to )\d+", documented)
        shown = invoke("debug", *words, "lake.py", "-s", "bug.tar").stdout
        assert len(parts) > 1
        assert [part for part in parts if part not in shown] == [], shown

    monkeypatch.chdir(tmp_path)
    script = example(QUICK_START, "catch")
    Path("lake.py").write_text(script)
    world = World(["lake.py"], fuel_limit=10_000_000)
    caught, _ = world.step([world.agent("ada").action("lake.fish", fish=fish) for fish in (3, 500)])
    world.export("bug.tar")
    check("3f9a61c2 lake.py", caught.action_id)
    Path("lake.py").write_text(script.replace('<= state["stock"]', "<= 2").replace("to {state['stock']}", "or 2"))
    check("--from 1 lake.py", "--from", 1)


def test_pruned_block_is_explained(tmp_path):
    data = unpack(tmp_path)["pruned"]
    result = invoke("debug", 1, "-s", data)
    assert (result.exit_code, "nodes can prune them" in result.stderr) == (1, True), result.output


def test_documented_regression_test_fails_until_the_rule_is_fixed(lake):
    name, namespace = "test_the_recorded_catch_no_longer_fails", {}
    exec(example(TESTING, name), namespace)
    namespace["ACTION_ID"] = lake.failed.action_id
    with pytest.raises(AssertionError, match="TypeError"):
        namespace[name]()
    insert("isinstance(wanted, int) or refuse('not a number')")
    namespace[name]()


@pytest.mark.parametrize("is_own", [True, False])
def test_only_the_users_development_world_may_name_files(lake, tmp_path, monkeypatch, is_own):
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "share"))
    folder = dev_world_dir(Path("lake.py")) if is_own else tmp_path / "copied" / ".dev" / "lake"
    folder.mkdir(parents=True)
    Path("removed.py").write_text(LAKE)
    for name in ("lake.py", "removed.py"):
        Origins(folder, "").record(name, Path(name))
    open_source = debug.open_source
    monkeypatch.setattr(debug, "open_source", lambda location, **_: open_source({str(folder): "bug.tar"}[location]))
    monkeypatch.setattr(debug, "project_world", lambda: LocalWorld("lake", folder, False, ""))
    (run,) = lines(invoke("debug", lake.small.action_id, "-ojson"))
    assert [file["module_id"] for file in run["files"]] == (["lake"] if is_own else [])
    assert lines(invoke("debug", lake.small.action_id, "-s", folder, "-ojson"))[0]["files"] == []


def test_diff_decodes_the_state_and_hides_internal_keys(lake):
    words = ("diff", lake.small.height - 1, lake.small.height, "-s", "bug.tar")
    shown = invoke(*words).stdout
    assert "stock: 10000 → 9917" in shown
    assert f"by ada in action {lake.large.action_id}" in shown
    (state,) = [item for item in lines(invoke(*words, "-ojson"))[0]["keys"] if item["group"] == "modstate"]
    assert (state["after"], state["decoded"]["after"]) == ({"state": "a16573746f636b1926bd"}, {"stock": 9917})


def test_a_block_hash_stands_for_its_height(lake):
    (block,) = lines(invoke("inspect", "block", lake.height, "-s", "bug.tar", "-ojson"))
    by_hash, by_height = (
        invoke("debug", name, "-s", "bug.tar") for name in (block["block_hash"][:8] + "…", lake.height)
    )
    assert (by_hash.exit_code, by_hash.output) == (by_height.exit_code, by_height.output)


def test_commands_show_the_payload_of_a_rejected_action(node, ada):
    invoke("submit", *ada, "agent.register", '{"position": [0, 0]}')
    invoke("submit", *ada, "message.send", "to=nobody", "body=first", "message.send", "to=nobody", "body=second")
    rows = lines(invoke("events", "action.rejected", "-ojson"))
    assert [row["payload"]["body"] for row in rows] == ["first", "second"]
    action_id, height = rows[1]["action_id"], rows[1]["height"]
    for words in (("inspect", "receipt", action_id), ("inspect", "block", height), ("debug", action_id)):
        assert '"body": "second"' in invoke(*words).stdout


def test_range_names_the_blocks_of_each_deployed_version(lake, monkeypatch):
    rerun_range = debug.rerun_range

    async def deployed_in_the_last_block(*args, **options):
        async for run in rerun_range(*args, **options):
            yield run if run.height == lake.height else replace(run, files=(replace(run.files[0], status="edited"),))

    monkeypatch.setattr(debug, "rerun_range", deployed_in_the_last_block)
    shown = invoke("debug", "lake.py", "-s", "bug.tar", "--from", 1).stdout
    assert "from block 1: lake.py differs" in shown
    assert f"from block {lake.height}: lake.py is the code" in shown


def test_range_shows_a_file_that_was_never_called(lake):
    Path("pond.py").write_text("from agentworld import on\n@on('pond.fish')\ndef fish(state, action):\n    pass\n")
    shown = invoke("debug", "lake.py", "pond.py", "-s", "bug.tar", "--from", 1).stdout
    assert "to replace lake, give the file that name" in shown


@pytest.mark.parametrize(
    ("source", "remedy"), [(LAKE.replace("100", "50"), "name it lake.py"), ("PRICE = 1\n", "script that imports it")]
)
def test_renamed_copy_and_imported_file_are_refused(lake, source, remedy):
    Path("other.py").write_text(source)
    result = invoke("debug", "other.py", "-s", "bug.tar", "--from", 1)
    assert (result.exit_code, result.stdout, remedy in result.stderr) == (1, "", True), result.output


def test_lines_that_differ_are_marked(lake):
    insert("emit('lake.cast')")
    shown = invoke("debug", lake.small.action_id, "lake.py", "-s", "bug.tar").stdout
    assert [line.split() for line in shown.splitlines() if line.startswith("*")] == [["*", "event", "lake.cast", "{}"]]
    assert "differs from the code that was deployed at block 2" in shown
    assert "recorded  (no such event)" in invoke("debug", "lake.py", "-s", "bug.tar", "--from", 1).stdout
