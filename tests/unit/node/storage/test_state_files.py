"""The on-disk cache of world states at past heights."""

from __future__ import annotations

from pathlib import Path

import pytest

from agentworld_core.world.tree import Tree
from agentworld_node.storage import state_files
from agentworld_node.storage.filesystem import LOCAL_FILES
from agentworld_node.storage.state_files import StateFiles


def state(number: int) -> Tree:
    return Tree.empty().update({b"number": number.to_bytes(8, "big")})


def test_cached_states_survive_a_restart(tmp_path: Path) -> None:
    files = StateFiles(tmp_path / "states", LOCAL_FILES)
    assert files.nearest(9) == 0
    for height in (3, 6):
        files.put(height, state(height))
    again = StateFiles(tmp_path / "states", LOCAL_FILES)
    assert [again.nearest(height) for height in (2, 3, 5, 9)] == [0, 3, 3, 6]
    assert again.get(6) == state(6)
    assert again.missing(range(3, 13, 3)) == [9, 12]


def test_a_full_cache_thins_out_its_states_evenly(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    files = StateFiles(tmp_path, LOCAL_FILES)
    monkeypatch.setattr(state_files, "MAX_CACHE_BYTES", 5 * 4096)  # each file occupies at least 4096 bytes
    for height in range(1, 33):
        files.put(height, state(height))
    kept = sorted(int(file.name) for file in tmp_path.iterdir())
    assert (len(kept), kept[-1]) == (5, 32)
    assert max(after - before for before, after in zip([0, *kept], kept, strict=False)) <= 16
    # a state that would be evicted immediately must not be written
    monkeypatch.delattr(state_files, "write_atomically")
    files.put(31, state(31))


def test_an_oversized_state_is_not_cached(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(state_files, "MAX_STATE_BYTES", 10)
    StateFiles(tmp_path, LOCAL_FILES).put(1, state(1))
    assert not [*tmp_path.iterdir()]


@pytest.mark.slow
def test_a_damaged_file_is_a_cache_miss(tmp_path: Path) -> None:
    (tmp_path / "7").write_bytes(b"damaged")
    files = StateFiles(tmp_path, LOCAL_FILES)
    assert files.get(7) is None
    files.remove(7)
    assert files.nearest(7) == 0
