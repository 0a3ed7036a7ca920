"""The directory of a new world is created atomically."""

import pytest

from agentworld_core.errors import InvalidField
from agentworld_node.storage.errors import StorageFailed
from agentworld_supervisor.atomic_dir import create_dir_atomically


def test_a_nonempty_directory_is_refused_and_left_unchanged(tmp_path):
    (tmp_path / "notes").write_text("mine")
    with pytest.raises(InvalidField, match="is not empty"), create_dir_atomically(tmp_path):
        pass
    assert [path.name for path in tmp_path.iterdir()] == ["notes"]


def test_an_os_error_during_creation_raises_storage_failed(tmp_path, text_snapshot):
    with (
        pytest.raises(StorageFailed, match="File name too long") as caught,
        create_dir_atomically(tmp_path / ("x" * 300)),
    ):
        pass
    assert caught.value.message == text_snapshot


def test_a_failure_leaves_no_directory_and_leftovers_do_not_block_a_retry(tmp_path):
    with pytest.raises(OSError, match="too long"), create_dir_atomically(tmp_path / "aurora") as folder:
        (folder / ("x" * 300)).mkdir()
    assert not [*tmp_path.iterdir()]
    (tmp_path / ".aurora.new" / "keys").mkdir(parents=True)  # left over from a killed process
    with create_dir_atomically(tmp_path / "aurora"):
        pass
    assert [path.name for path in (tmp_path / "aurora").iterdir()] == ["lock"]
