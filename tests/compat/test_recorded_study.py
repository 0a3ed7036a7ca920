"""The studies that releases recorded can still be repeated and resumed.

The record of 0.3.0 has three rounds of examples/models/study.py, including every kind of failed turn that it noted.
``make-release`` has recorded the later ones. The discussion of 0.4.0 has more news than that release showed in a turn,
and its archive includes the script that recorded it.
"""

import runpy
import tarfile
from dataclasses import replace

import pytest

from agentworld.studies import StudyDiffers, StudyStopped
from tests.archives import extract
from tests.compat.conftest import RELEASE_5, RELEASE_8, since
from tests.readme import ROOT


def test_a_released_study_reruns_to_its_state_root_unless_an_answer_was_edited(tmp_path):
    with tarfile.open(ROOT / "tests/compat/study-0.3.0.tar.xz") as archive:
        for member in filter(tarfile.TarInfo.isfile, archive):
            (tmp_path / member.name).write_bytes(archive.extractfile(member).read())
    study = runpy.run_path(str(ROOT / "examples/models/study.py"))["study"]
    assert study.rerun(tmp_path).world.state_root == "6f6dad1e02c5549666bab07473f54a9e4cf8626fb162aafe95cc8b0846eddf3c"

    transcript = tmp_path / "ada.jsonl"
    transcript.write_text(transcript.read_text().replace(r"\"tons\": 10}", r"\"tons\": 11}"))
    with pytest.raises(StudyDiffers, match="but the run ended with"):
        study.rerun(tmp_path)


@pytest.mark.parametrize("recording", since(RELEASE_5))
def test_released_studies_rerun_and_resume_without_asking_again(recording, tmp_path):
    extract(recording / "studies.tar.xz", tmp_path)
    script = runpy.run_path(str(tmp_path / "dice_study.py"))
    study, state_root = script["study"], (tmp_path / "state-root").read_text()
    if recording == RELEASE_8:
        assert "changed_messages" in (tmp_path / "interrupted/answers.log").read_text(), "format 3 stores repeats once"
    assert study.rerun(tmp_path / "finished").world.state_root == state_root
    finished = study.run(tmp_path / "finished", model := script["Model"]())
    assert (finished.world.state_root, model.requests) == (state_root, 0)

    # An interrupted study has no archive with the release's build of the rules, so only its results are the same.
    resumed = study.run(tmp_path / "interrupted", model := script["Model"]())
    assert model.requests == 2
    assert resumed.world.module_state("dice") == finished.world.module_state("dice")
    study.rerun(tmp_path / "interrupted")

    (tmp_path / "finished/world.tar").write_bytes(b"damaged")
    repaired = study.run(tmp_path / "finished", model := script["Model"]())
    assert (repaired.world.module_state("dice"), model.requests) == (finished.world.module_state("dice"), 0)


@pytest.mark.filterwarnings("ignore:.*scripted:UserWarning")  # one answer was unreadable for that release
def test_turns_that_saw_only_a_page_stay_valid_and_new_turns_see_everything(tmp_path, capsys):
    extract(ROOT / "tests/compat/discussion-0.4.0.tar.xz", tmp_path)
    script = runpy.run_path(str(tmp_path / "talk_study.py"))
    study, model = script["study"], script["Model"]()
    result = study.rerun(tmp_path / "finished")
    assert result.world.state_root == (tmp_path / "state-root").read_text()
    assert result.omitted_events
    assert "release 0.4.0 showed only a page" in capsys.readouterr().err
    study.rerun(tmp_path / "branch")
    with pytest.raises(StudyStopped, match="matches up to that point"):
        study.rerun(tmp_path / "stopped")

    (tmp_path / "talk.py").write_text((tmp_path / "talk.py").read_text() + "UNUSED = 1\n")
    study.run(tmp_path / "interrupted", model)
    assert len(model.seen) == 5
    model.seen.pop(("cy", 3), None)  # it has the result of the model's own call of look
    assert not any("look " in seen or "shortened" in seen for seen in model.seen.values())
    assert model.seen["ada", 4].count("bob3-") == 12
    assert any("letter-24" in seen for seen in model.seen.values())
    study.rerun(tmp_path / "interrupted")

    changed = replace(study, prompt=lambda turn: script["prompt"](turn) + "\nBe brief.")
    changed.branch(tmp_path / "finished", tmp_path / "brief", model := script["Model"](), from_round=4)
    assert len(model.seen) == 3
