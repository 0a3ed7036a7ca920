"""The disk cache of compiled modules. A missing, corrupt or untrusted entry only causes a recompilation."""

import os
import stat
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from agentworld_core.errors import InvalidField
from agentworld_core.hashing import content_id
from agentworld_core.world.modules.sandbox import InvalidModule
from agentworld_sandbox import WasmSandbox
from agentworld_sandbox import sandbox as sandbox_module
from agentworld_sandbox.cache import MachineCodeCache
from agentworld_sandbox.engine import Engine
from tests.unit.sandbox.wat import module, run

pytestmark = pytest.mark.quick


def only_file(folder: Path) -> Path:
    (path,) = folder.iterdir()
    return path


def use(folder: Path, code: bytes | None = None) -> None:
    assert run(WasmSandbox(folder), code or module(), b"hello").output == b"hello"


def test_a_second_sandbox_uses_the_cache_while_only_the_owner_has_access(tmp_path, compiled):
    folder = tmp_path / "deep" / "cache"
    assert run(WasmSandbox(folder), module(), b"hello") == run(WasmSandbox(folder), module(), b"hello")
    assert compiled == [content_id(module())]
    assert [stat.S_IMODE(path.stat().st_mode) for path in (folder, only_file(folder))] == [0o700, 0o600]
    folder.chmod(0o770)
    use(folder)
    assert (stat.S_IMODE(folder.stat().st_mode), len(compiled)) == (0o700, 2)


def test_a_deleted_cache_file_or_directory_causes_a_recompilation(tmp_path, compiled):
    folder = tmp_path / "cache"
    use(folder)
    only_file(folder).unlink()
    use(folder)
    sandbox = WasmSandbox(folder)
    only_file(folder).unlink()
    folder.rmdir()
    assert run(sandbox, module(), b"x").output == b"x"
    use(folder)  # the running sandbox has created the directory again
    assert len(compiled) == 3


def test_a_cached_module_must_still_pass_the_structural_checks(tmp_path):
    engine, invalid = Engine(parallel_calls=1), b"not WebAssembly"
    cache = MachineCodeCache(tmp_path / "cache", engine_id=engine.engine_id, limit_bytes=2**30)
    cache.put(content_id(invalid), engine.compile(module())[1])
    with pytest.raises(InvalidModule):
        WasmSandbox(tmp_path / "cache").check(invalid, ("reduce",))


def test_a_corrupt_cache_file_is_detected_and_replaced(tmp_path, compiled):
    folder = tmp_path / "cache"
    use(folder)
    good = only_file(folder).read_bytes()
    places = [*range(60), *range(60, len(good), 997), len(good) - 1]
    damaged = [good[:n] + bytes([good[n] ^ 1]) + good[n + 1 :] for n in places]
    damaged += [b"", good[:10], good[:52], good[:-1], good + b"\0"]
    cache = MachineCodeCache(folder, engine_id=Engine(parallel_calls=1).engine_id, limit_bytes=2**30)
    artifact = content_id(module())
    assert cache.get(artifact) is not None
    for content in damaged:
        only_file(folder).write_bytes(content)
        assert cache.get(artifact) is None
        assert list(folder.iterdir()) == []
        cache.put(artifact, good[52:])
    assert only_file(folder).read_bytes() == good
    only_file(folder).write_bytes(damaged[0])
    use(folder)
    assert only_file(folder).read_bytes() == good
    assert len(compiled) == 2


def test_an_entry_of_another_module_or_engine_is_not_used(tmp_path):
    cache = MachineCodeCache(tmp_path / "cache", engine_id="a" * 64, limit_bytes=2**20)
    cache.put("1" * 64, b"form")
    only_file(tmp_path / "cache").rename(tmp_path / "cache" / only_file(tmp_path / "cache").name.replace("1", "2"))
    assert cache.get("2" * 64) is None
    cache.put("1" * 64, b"form")
    assert MachineCodeCache(tmp_path / "cache", engine_id="b" * 64, limit_bytes=2**20).get("1" * 64) is None
    assert cache.get("1" * 64) == b"form"


def test_an_entry_that_the_engine_rejects_is_recompiled(tmp_path, compiled):
    folder = tmp_path / "cache"
    cache = MachineCodeCache(folder, engine_id=Engine(parallel_calls=1).engine_id, limit_bytes=2**30)
    cache.put(content_id(module()), b"sealed as it should be, but no machine code")
    use(folder)
    use(folder)
    assert compiled == [content_id(module())]


def test_a_group_writable_file_a_symlink_or_a_fifo_is_not_loaded(tmp_path, compiled):
    folder = tmp_path / "cache"
    use(folder)
    only_file(folder).chmod(0o620)
    use(folder)
    path = only_file(folder)
    elsewhere = tmp_path / "elsewhere"
    path.rename(elsewhere)
    path.symlink_to(elsewhere)
    use(folder)
    os.mkfifo(path.with_suffix(".x"))
    path.unlink()
    path.with_suffix(".x").rename(path)
    use(folder)
    assert len(compiled) == 4


def test_an_unusable_cache_path_is_replaced_or_skipped_and_a_foreign_owner_is_rejected(
    tmp_path, monkeypatch, compiled, text_snapshot
):
    (tmp_path / "file").write_text("")
    (tmp_path / "real").mkdir()
    (tmp_path / "link").symlink_to(tmp_path / "real")
    for name, times in (("file/below", 2), ("file", 1), ("link", 1)):
        compiled.clear()
        use(tmp_path / name)
        use(tmp_path / name)
        assert len(compiled) == times, name
    assert list((tmp_path / "real").iterdir()) == []
    monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
    with pytest.raises(InvalidField) as caught:
        MachineCodeCache(tmp_path / "real", engine_id="e" * 64, limit_bytes=3500)
    assert caught.value.field == "cache_folder"
    assert caught.value.message == text_snapshot


def test_the_cache_size_is_limited_and_the_least_recently_used_entry_is_evicted(tmp_path):
    folder = tmp_path / "cache"
    cache = MachineCodeCache(folder, engine_id="e" * 64, limit_bytes=3500)
    for number in range(3):
        cache.put(str(number) * 64, bytes(1000))
        os.utime(next(folder.glob(f"{number}*")), (number, number))
    assert cache.get("0" * 64) == bytes(1000)
    cache.put("3" * 64, bytes(1000))
    assert sorted(path.name[0] for path in folder.iterdir()) == ["0", "2", "3"]
    cache.put("4" * 64, bytes(4000))
    assert sorted(path.name[0] for path in folder.iterdir()) == ["0", "2", "3"]


def test_files_and_directories_of_the_user_are_neither_evicted_nor_an_obstacle(tmp_path):
    folder = tmp_path / "cache"
    (folder / "notes").mkdir(parents=True)
    (folder / ".keep").write_bytes(bytes(5000))
    os.utime(folder / ".keep", (0, 0))
    folder.chmod(0o755)
    cache = MachineCodeCache(folder, engine_id="e" * 64, limit_bytes=3500)
    cache.put("0" * 64, bytes(1000))
    assert (cache.get("0" * 64), (folder / "notes").exists(), (folder / ".keep").exists()) == (bytes(1000), True, True)


def test_a_temporary_file_of_an_interrupted_write_is_removed(tmp_path):
    folder = tmp_path / "cache"
    MachineCodeCache(folder, engine_id="e" * 64, limit_bytes=100)
    (folder / ".abc.native.12345678").write_bytes(b"half")
    MachineCodeCache(folder, engine_id="e" * 64, limit_bytes=100)
    assert only_file(folder).read_bytes() == b"half", "another process may still be writing it"
    os.utime(only_file(folder), (0, 0))
    MachineCodeCache(folder, engine_id="e" * 64, limit_bytes=100)
    assert list(folder.iterdir()) == []


def test_a_call_succeeds_if_the_disk_is_full(tmp_path, monkeypatch):
    sandbox = WasmSandbox(tmp_path / "cache")

    def full(*_: object) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(os, "replace", full)
    assert run(sandbox, module(), b"x").output == b"x"
    assert list((tmp_path / "cache").iterdir()) == []


@pytest.mark.slow
def test_two_sandboxes_can_share_a_cache_directory(tmp_path, monkeypatch):
    monkeypatch.setattr(sandbox_module, "CACHED_MODULES", 1)
    monkeypatch.setattr(sandbox_module, "DISK_CACHE_BYTES", 40_000)
    codes = [module(f"(drop (i32.const {n})) (call $pack (local.get $at) (local.get $len))") for n in range(4)]

    def work(_: int) -> set[bytes]:
        sandbox = WasmSandbox(tmp_path / "cache")
        return {run(sandbox, code, b"x").output for code in codes * 10}

    with ThreadPoolExecutor(2) as threads:
        assert list(threads.map(work, range(2))) == [{b"x"}] * 2
