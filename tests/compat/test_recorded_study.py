"""The studies that releases recorded can still be repeated and resumed.

The record of 0.3.0 has three rounds of examples/models/study.py, including every kind of failed turn that it noted.
``make-studies`` has recorded the later ones.
"""

from __future__ import annotations

import runpy
import tarfile

import pytest

from agentworld.studies import StudyDiffers
from tests.archives import extract
from tests.compat.conftest import RELEASE_5
from tests.readme import ROOT


@pytest.mark.slow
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


@pytest.mark.slow
def test_released_studies_rerun_and_resume_without_asking_again(tmp_path):
    extract(RELEASE_5 / "studies.tar.xz", tmp_path)
    script = runpy.run_path(str(tmp_path / "dice_study.py"))
    study, state_root = script["study"], (tmp_path / "state-root").read_text()
    assert study.rerun(tmp_path / "finished").world.state_root == state_root
    for name, missing_answers in (("finished", 0), ("interrupted", 2)):
        model = script["Model"]()
        assert study.run(tmp_path / name, model).world.state_root == state_root
        assert model.requests == missing_answers
