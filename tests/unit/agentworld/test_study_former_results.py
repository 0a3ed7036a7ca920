"""A study that is run again with a change keeps its finished result."""

import os
import runpy
import shutil
from dataclasses import replace
from pathlib import Path

import pytest
from typer.testing import CliRunner

from agentworld.experiments import batch_run
from agentworld.studies import Study, StudyDiffers, StudyStopped, read_turns
from agentworld.world import World
from agentworld_cli.app import app
from agentworld_client.mcp.usage import usage_table
from agentworld_core.errors import InvalidField
from tests.archives import extract
from tests.compat.conftest import RELEASE_5
from tests.readme import ROOT
from tests.unit.agentworld.test_studies import RULES, Scripted


def read_files(directory):
    return {path.name: path.read_bytes() for path in directory.iterdir() if path.is_file()}


def list_kept(directory):
    return sorted(directory.glob("former-*"))


def reword(study, text="Be fair"):
    return replace(study, prompt=lambda _: text)


@pytest.fixture(scope="module")
def study(tmp_path_factory):
    rules = tmp_path_factory.mktemp("rules") / "dice.py"
    rules.write_text(RULES)
    return Study(rules, ["ada", "bob"], tools=["dice_roll"])


@pytest.fixture(scope="module")
def root(study):
    return study.run(study.rules.parent / "run", Scripted()).world.state_root


@pytest.fixture
def recorded(study, root, tmp_path):
    return shutil.copytree(study.rules.parent / "run", tmp_path / "run")


def with_more_sides(study):
    return replace(study, rules=lambda seed: World(study.rules, seed=seed, strict=True, SIDES=2000))


CHANGES = {
    "prompt": lambda study, directory: reword(study).run(directory, Scripted()),
    "model": lambda study, directory: study.run(directory, Scripted(name="large")),
    "settings": lambda study, directory: replace(study, settings={"top_p": 0.5}).run(directory, Scripted()),
    "rules": lambda study, directory: with_more_sides(study).run(directory, Scripted()),
    "rounds": lambda study, directory: replace(study, rounds=2).run(directory, Scripted()),
}


@pytest.mark.parametrize("change", CHANGES)
def test_a_change_keeps_the_finished_result_and_says_where(study, root, recorded, capsys, change):
    before = read_files(recorded)
    assert CHANGES[change](study, recorded).world.state_root != root
    (kept,) = list_kept(recorded)
    assert read_files(kept) == before
    assert capsys.readouterr().err.count(f"is kept in {kept}\n") == 1


def test_a_kept_result_is_a_study_and_is_not_counted_with_the_new_one(study, root, recorded, capsys, text_snapshot):
    (recorded / "world.tar.engine").write_text("{}")
    before, turns = read_files(recorded), read_turns(recorded)
    result = reword(study).run(recorded, Scripted())
    (kept,) = list_kept(recorded)
    notice = capsys.readouterr().err.splitlines()[-1]
    assert notice.replace(str(recorded), "run").replace(root[:12], "ROOT") == text_snapshot
    assert (read_files(kept), read_turns(kept)) == (before, turns)
    assert all(path.stat().st_mode == (recorded / path.name).stat().st_mode for path in kept.iterdir())
    study.main(arguments=["rerun", str(kept)])
    assert root in capsys.readouterr().out
    assert CliRunner().invoke(app, ["verify", "--replay", str(kept / "world.tar")]).exit_code == 0
    assert study.branch(kept, recorded.parent / "branch", Scripted(), from_round=2).world.state_root == root
    assert (len(read_turns(recorded)), usage_table(recorded)) == (2, result.usage)


def test_each_finished_result_is_kept_once(study, root, recorded):
    study.run(recorded, Scripted())
    assert list_kept(recorded) == []
    longer = replace(study, rounds=2)
    with pytest.raises(StudyStopped):
        longer.run(recorded, Scripted(), token_budget=1)
    longer_root = longer.run(recorded, Scripted()).world.state_root
    with pytest.raises(StudyDiffers, match="the record reaches round 2"):
        study.run(recorded, Scripted())
    assert replace(longer, until=lambda _: True).run(recorded, Scripted()).world.state_root == root
    longer.run(recorded, Scripted())
    assert {kept.name for kept in list_kept(recorded)} == {f"former-{root[:12]}", f"former-{longer_root[:12]}"}
    assert longer.rerun(recorded / f"former-{root[:12]}").world.state_root == root


def test_a_damaged_copy_does_not_stand_in_for_an_intact_one(study, root, recorded):
    (recorded / "world.tar").write_bytes(b"damaged")
    for each in (reword(study), study, reword(study)):
        each.run(recorded, Scripted())
    damaged, intact = sorted(recorded.glob(f"former-{root[:12]}*"))
    assert (damaged / "world.tar").read_bytes() == b"damaged"
    assert study.rerun(intact).world.state_root == root


def test_a_damaged_state_root_in_the_journal_does_not_become_a_path(study, root, recorded):
    journal = recorded / "answers.log"
    journal.write_text(journal.read_text().replace(root, "../../other"))
    reword(study).run(recorded, Scripted())
    (kept,) = list_kept(recorded)
    assert study.rerun(kept).world.state_root == root


def test_a_result_that_cannot_be_kept_stops_the_study_before_it_pays(study, recorded, monkeypatch):
    def refuse(*_):
        raise OSError(28, "No space left on device")

    before, model = read_files(recorded), Scripted()
    monkeypatch.setattr(shutil, "copyfileobj", refuse)
    with pytest.raises(StudyStopped, match="space"):
        reword(study).run(recorded, model)
    assert (read_files(recorded), list_kept(recorded), model.requests) == (before, [], [])


def test_a_changed_branch_in_a_sweep_keeps_its_result_and_is_then_reused(study, recorded, tmp_path, capsys):
    def run(seed, text):
        result = reword(study, text).branch(recorded, tmp_path / "branch", Scripted(), from_round=1)
        return {"root": result.world.state_root}

    rows = [batch_run(run, {"text": text}, results=tmp_path / "results")[0] for text in ("old", "new", "new")]
    assert capsys.readouterr().err.count("reused 1 of 1") == 1
    (kept,) = list_kept(tmp_path / "branch")
    assert reword(study, "old").rerun(kept).world.state_root == rows[0]["root"]


@pytest.mark.parametrize("change", ["prompt", "rules"])
def test_a_change_that_is_killed_at_any_step_loses_nothing(study, recorded, tmp_path, monkeypatch, change):
    before, states = read_files(recorded), {}

    def observe(function):
        def observed(*arguments, **options):
            # A start deletes the work directory, so the states that differ only inside it are alike.
            files = [path for path in recorded.rglob("*") if path.is_file() and ".work" not in path.parts]
            state = (recorded / ".work/former").exists(), *sorted((path, path.read_bytes()) for path in files)
            if state not in states:
                states[state] = shutil.copytree(recorded, tmp_path / f"killed-{len(states)}")
            return function(*arguments, **options)

        return observed

    with monkeypatch.context() as patch:
        for name in ("fsync", "rename", "replace"):
            patch.setattr(os, name, observe(getattr(os, name)))
        CHANGES[change](study, recorded)
    assert len(states) >= 8
    for killed in states.values():
        assert before in map(read_files, [killed, *list_kept(killed)])
        CHANGES[change](study, killed)
        assert [*map(read_files, list_kept(killed))] == [before]
        assert read_files(killed)["world.tar"] == read_files(recorded)["world.tar"]


def test_undoing_an_edit_returns_to_the_root_of_an_earlier_release(tmp_path):
    extract(RELEASE_5 / "studies.tar.xz", tmp_path)
    script = runpy.run_path(str(tmp_path / "dice_study.py"))
    study, directory, root = script["study"], tmp_path / "finished", (tmp_path / "state-root").read_text()
    before, source = read_files(directory), Path(study.rules).read_text()
    for edit, is_original in (("UNUSED = 1\n", False), ("", True), ("UNUSED = 1\n", False), ("", True)):
        Path(study.rules).write_text(source + edit)
        assert (study.run(directory, script["Model"]()).world.state_root == root) == is_original
    kept = directory / f"former-{root[:12]}"
    assert (len(list_kept(directory)), read_files(kept)) == (2, before)
    assert study.rerun(kept).world.state_root == study.rerun(directory).world.state_root == root


def test_an_unchanged_study_prefers_its_own_build_to_a_kept_one(tmp_path):
    extract(RELEASE_5 / "studies.tar.xz", tmp_path)
    script = runpy.run_path(str(tmp_path / "dice_study.py"))
    study, directory = script["study"], tmp_path / "finished"
    (directory / "world.tar").rename(tmp_path / "world.tar")
    rebuilt = study.run(directory, script["Model"]()).world.state_root
    (kept,) = list_kept(directory)
    (tmp_path / "world.tar").rename(kept / "world.tar")
    assert study.run(directory, script["Model"]()).world.state_root == rebuilt
    assert study.rerun(kept).world.state_root == (tmp_path / "state-root").read_text() != rebuilt


@pytest.mark.filterwarnings("ignore:.*scripted:UserWarning")  # one answer was unreadable for that release
def test_a_discussion_that_saw_only_pages_is_kept_as_its_release_wrote_it(tmp_path):
    extract(ROOT / "tests/compat/discussion-0.4.0.tar.xz", tmp_path)
    script = runpy.run_path(str(tmp_path / "talk_study.py"))
    study, directory = script["study"], tmp_path / "finished"
    with pytest.raises(StudyStopped, match="is used up"):
        reword(study).run(directory, script["Model"](), token_budget=1)
    (kept,) = list_kept(directory)
    assert study.rerun(kept).world.state_root == (tmp_path / "state-root").read_text()


def test_a_study_without_a_journal_is_never_run_again(study, tmp_path):
    extract(ROOT / "tests/compat/study-0.3.0.tar.xz", tmp_path)
    before = read_files(tmp_path)
    with pytest.raises(InvalidField, match="not empty"):
        study.run(tmp_path, Scripted())
    assert read_files(tmp_path) == before
