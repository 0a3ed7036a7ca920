"""A study that examples/models/study.py of release 0.3.0 recorded can still be repeated.

The record has three rounds with a scripted model, including every kind of failed turn that the script noted.
"""

from __future__ import annotations

import runpy
import tarfile

import pytest

from agentworld.studies import StudyDiffers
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
