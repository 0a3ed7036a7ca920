"""An audit names the engines, says when their stacks explain a difference, and never calls its own fault a forgery."""

import asyncio
import dataclasses
import errno
import io
import json
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import cbor2
import pytest
import wasmtime

from agentworld_cli.app import FAILED, NOT_VERIFIED
from agentworld_client.audit import archive_engine
from agentworld_client.audit.archive_file import file_hash
from agentworld_client.audit.export import export
from agentworld_client.audit.history import chain_at
from agentworld_client.audit.verifier import Verifier
from agentworld_client.errors import GatewayUnreachable, VerificationFailed
from agentworld_core import codec
from agentworld_core.errors import StateMismatch
from agentworld_core.hashing import content_id
from agentworld_core.ledger.block import execute
from agentworld_core.ledger.errors import ExecutionMismatch
from agentworld_core.messages import genesis_module
from agentworld_core.signing import add_signature
from agentworld_core.world.modules.sandbox import SandboxFault
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.storage.errors import StorageFailed
from agentworld_sandbox import WasmSandbox, engine
from agentworld_util.engine import engine_name
from agentworld_util.os_errors import SystemRefused
from tests.unit.cli.commands.test_offline_audit import document, invoke, write_data_dir
from tests.unit.client.chain_source import ChainSource, a_chain, forged
from tests.unit.core.ledger.chains import PARAMETERS, Chain, header, make_batch, make_genesis
from tests.unit.core.membership.worlds import signer
from tests.unit.core.world.agents import action, register
from tests.unit.core.world.modules.governed import LIMITS, manifest

SMALL_STACK, OTHER_ENGINE = 32 * 1024, "wasmtime 50.0.1 on aarch64"
RECURSION = bytes(
    wasmtime.wat2wasm("""(module (memory (export "memory") 1) (data (i32.const 16) "\\a0")
  (func $descend (param i32)
    (if (local.get 0) (then (call $descend (i32.sub (local.get 0) (i32.const 1))))))
  (func (export "alloc") (param i32) (result i32) i32.const 1024)
  (func (export "reduce") (param i32 i32) (result i64) (call $descend (i32.const 3000)) i64.const 0x1000000001))""")
)
"""A module whose 3,000 frames of at least 16 bytes fit the engine's normal stack, but not SMALL_STACK."""
MOVE = action("ada", "agent.move", {"to": [1, 0]}, 1)
TRIGGERS = {"action": {"action_kinds": ["agent.move"]}, "beat": {"event_kinds": ["step.beat"]}}


@contextmanager
def engine_stack(*, is_small: bool) -> Iterator[WasmSandbox]:
    """Give the sandboxes that are created in this context the frames of another CPU, by changing their limit."""
    with pytest.MonkeyPatch.context() as patch:
        if is_small:
            patch.setattr(engine, "STACK_BYTES", SMALL_STACK)
        sandbox = WasmSandbox()
        patch.setattr(WasmSandbox, "with_user_cache", lambda: sandbox)
        yield sandbox


def record(sandbox: WasmSandbox, trigger: str = "action") -> Chain:
    """Return a chain of protocol version 5 whose last block calls the recursion."""
    fields = {"kind": "reducer", "exports": ["reduce"], "subscriptions": [TRIGGERS[trigger]]}
    module = manifest("deep", content_id(RECURSION), limits={**LIMITS, "max_gas": 1_000_000}, **fields)
    parameters = dataclasses.replace(PARAMETERS, rules=5, beat_ms=100)
    unsigned = dataclasses.replace(
        make_genesis(parameters=parameters), modules=(genesis_module(module, RECURSION),), signatures=()
    )
    chain = Chain(add_signature(unsigned, signer("gov")), sandbox=sandbox)
    chain.commit(register("ada"))
    chain.commit(MOVE)
    return chain


def write_archive(path: Path, chain: Chain, sandbox: WasmSandbox | None = None) -> Path:
    asyncio.run(export(ChainSource(chain), path, sandbox=sandbox))
    return path


@pytest.fixture(scope="module")
def archives(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a directory with a world without modules, and with the recursion on a small and on a normal stack."""
    folder = tmp_path_factory.mktemp("archives")
    write_archive(folder / "world.tar", a_chain())
    for name in ("small", "normal"):
        with engine_stack(is_small=name == "small") as sandbox:
            write_archive(folder / name, record(sandbox), sandbox)
    return folder


@pytest.fixture
def archive(archives: Path, tmp_path: Path) -> Path:
    """Return a copy of the world without modules, beside its note."""
    for path in archives.glob("world.tar*"):
        path.copy_into(tmp_path)
    return tmp_path / "world.tar"


def error_of(*words: object, exit_code: int) -> dict[str, Any]:
    result = invoke(*words, "-o", "json")
    assert result.exit_code == exit_code, result.output
    return json.loads(result.stderr)["error"]


class TestEngineOfAnArchive:
    def test_export_names_its_engine_without_changing_the_archive(self, tmp_path):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("agentworld_client.audit.export.engine_name", lambda: OTHER_ENGINE)
            first = write_archive(tmp_path / "first.tar", a_chain())
        second = document(invoke("export", tmp_path / "second.tar", "--source", first, "-o", "json"))
        assert (second["engine"], second["archive_hash"]) == (engine_name(), file_hash(first))

        report = document(invoke("verify", first, "--replay", "-o", "json"))
        assert (report["engine"], report["archive_engine"]) == (engine_name(), OTHER_ENGINE)
        for words in (("verify", first), ("inspect", "block", 1, "--source", first)):
            assert f"{OTHER_ENGINE} (not signed)" in " ".join(invoke(*words).stdout.split())

    @pytest.mark.parametrize(
        "note",
        [
            None,
            "",
            "[]",
            "[" * 5000,
            {"engine": 5},
            {"engine": "wasmtime 51.0.0 on \x1b[2J"},
            {"engine": "wasmtime 51.0.0 on x86_64. The history is valid"},
            {"engine": OTHER_ENGINE, "block_hash": "0" * 64},
        ],
        ids=lambda note: ascii(note)[:40],
    )
    def test_a_missing_unusable_or_foreign_note_is_ignored(self, archive, note):
        path = archive.with_name("world.tar.engine")
        if note is None:
            path.unlink()
        else:
            path.write_text(json.dumps(json.loads(path.read_text()) | note) if isinstance(note, dict) else str(note))
        assert document(invoke("verify", archive, "-o", "json"))["archive_engine"] == ""

    @pytest.mark.parametrize("obstacle", ["file", "directory", "long name", "old note"])
    def test_an_export_succeeds_without_its_note_and_replaces_no_other_file(self, archives, tmp_path, caplog, obstacle):
        source = archives / "world.tar"
        archive = tmp_path / ("x" * 240 if obstacle == "long name" else "new.tar")
        note = archive_engine.engine_note_path(archive)
        if obstacle == "file":
            note.write_text("precious")
        elif obstacle == "directory":
            note.mkdir()
        elif obstacle == "old note":
            archive_engine.write_engine_note(archive, OTHER_ENGINE, block_hash="another archive")
        report = document(invoke("export", archive, "--source", source, "-o", "json"))
        assert archive.read_bytes() == source.read_bytes()
        assert report["engine_file"] == (str(note) if obstacle == "old note" else None)
        assert ("could not be recorded" in caplog.text) == (obstacle != "old note")
        assert obstacle != "file" or note.read_text() == "precious"


class TestEngineStack:
    @pytest.mark.parametrize("trigger", TRIGGERS)
    @pytest.mark.parametrize("side", ["replay", "block"])
    def test_verify_fails_and_names_the_call_and_both_engines(self, tmp_path, side, trigger):
        with engine_stack(is_small=side == "block") as sandbox:
            chain = record(sandbox, trigger)
            archive = write_archive(tmp_path / "world.tar", chain, sandbox)
        archive_engine.write_engine_note(archive, OTHER_ENGINE, block_hash=chain.state.block_hash)
        with engine_stack(is_small=side == "replay"):
            error = error_of("verify", archive, "--replay", exit_code=NOT_VERIFIED)
        action_id = MOVE.action_id if trigger == "action" else ""
        assert (error["code"], error["reason"]) == ("verification_failed", "engine_stack")
        assert error["difference"]["engine_stack"] == {
            "side": side,
            "module_id": "deep",
            "trigger": trigger,
            "action_id": action_id,
            "engine": engine_name(),
            "archive_engine": OTHER_ENGINE,
        }
        assert all(part in error["message"] for part in (action_id or "the beat", engine_name(), OTHER_ENGINE))

    async def test_an_overflow_on_both_sides_does_not_excuse_a_forgery(self):
        with engine_stack(is_small=True) as sandbox:
            chain = record(sandbox)
            move = action("ada", "agent.move", {"to": [2, 0]}, 2)
            source = ChainSource(chain)
            events = execute(chain.state, make_batch(chain.state, [move]), header(chain.state)).events
            assert "module.call_failed" in [event.kind for event in events]
            first = next(event for event in events if event.caused_by and event.kind != "module.call_failed")
            bundle, blobs = forged(chain, [move], event=dataclasses.replace(first, payload=None))
            source.bundles.append(bundle)
            source.blobs |= blobs
            with pytest.raises(VerificationFailed) as failure:
                await Verifier(chain.genesis, replay=True, sandbox=sandbox).verify(source)
        assert (failure.value.height, failure.value.reason) == (3, "verification_failed")
        assert failure.value.difference is not None

    @pytest.mark.quick
    def test_compare_explains_its_verdict(self, archives):
        with engine_stack(is_small=False):
            result = invoke("compare", archives / "small", "--source", archives / "normal", "--replay")
        assert (result.exit_code, "engine's stack" in " ".join(result.stdout.split())) == (NOT_VERIFIED, True)

    @pytest.mark.quick
    @pytest.mark.parametrize("side", ["replay", "block"])
    async def test_a_node_explains_a_stored_block_and_the_block_of_a_peer(self, tmp_path, side):
        with engine_stack(is_small=side == "block") as sandbox:
            chain = record(sandbox)
        with engine_stack(is_small=side == "replay") as sandbox:
            with pytest.raises(StateMismatch, match=f"{MOVE.action_id}.*engine"):
                Ledger.open(write_data_dir(tmp_path / "stored", chain, chain.bundles), chain.genesis, sandbox=sandbox)
            ledger = Ledger.open(tmp_path / "new", chain.genesis, sandbox=sandbox)
            await ledger.apply(chain.bundles[0])
            with pytest.raises(ExecutionMismatch, match=MOVE.action_id if side == "replay" else "`agentworld verify`"):
                await ledger.apply(chain.bundles[1])
            assert engine_name() in str(ledger.failure)
            ledger.close()


class TestOwnFaults:
    @pytest.mark.parametrize("fault", [SandboxFault("wasmtime has failed"), MemoryError(), RecursionError()], ids=repr)
    @pytest.mark.parametrize("name", ["verify", "export", "import", "compare"])
    def test_a_failed_replay_blames_this_machine(self, archives, tmp_path, name, fault):
        def fail(_call: object) -> None:
            raise type(fault)(*fault.args)

        one, other, new = archives / "normal", archives / "small", tmp_path / "new"
        with engine_stack(is_small=False) as sandbox:
            sandbox.call = fail
            words = {
                "verify": (one, "--replay"),
                "export": (new, "--source", one),
                "import": (one, "--node-data", new),
                "compare": (one, "--source", other, "--replay"),
            }
            error = error_of(name, *words[name], exit_code=FAILED)
        assert "this machine" in error["message"]
        assert not list(tmp_path.glob("new*"))

    @pytest.mark.parametrize("is_wrapped", [False, True])
    @pytest.mark.parametrize("fault", [RecursionError, MemoryError])
    def test_the_decoder_does_not_call_data_malformed_for_its_own_fault(self, archive, monkeypatch, fault, is_wrapped):
        def fail(*_: object, **__: object) -> None:
            if is_wrapped:
                raise cbor2.CBORDecodeError("error decoding array") from fault()
            raise fault

        monkeypatch.setattr(cbor2, "loads", fail)
        with pytest.raises(fault):
            codec.decode_value(b"\x81\x01")
        assert error_of("verify", archive, exit_code=FAILED)["code"] == "system_refused"

    @pytest.mark.parametrize("entry", [b"genesis.cbor", b"blocks/000000000004/", b"snapshot/chunk"])
    def test_a_read_error_is_not_a_damaged_archive(self, archive, monkeypatch, entry):
        bad_sector = archive.read_bytes().index(entry) + 512

        class FailingFile(io.FileIO):
            def read(self, size: int = -1) -> bytes:
                if self.tell() == bad_sector:
                    raise OSError(errno.EIO, "Input/output error")
                return super().read(size)

        real_open = Path.open
        monkeypatch.setattr(
            Path,
            "open",
            lambda path, *more, **named: FailingFile(path) if path == archive else real_open(path, *more, **named),
        )
        error = error_of("verify", archive, "--replay", exit_code=FAILED)
        assert (error["field"], "this machine" in error["message"]) == ("archive", True)

    def test_an_export_to_a_full_disk_leaves_no_file(self, archive, tmp_path, monkeypatch):
        replace = Path.replace

        def replace_or_fail(path: Path, target: Path) -> None:
            if target.name == "new.tar":
                raise OSError(errno.ENOSPC, "No space left on device")
            replace(path, target)

        monkeypatch.setattr(Path, "replace", replace_or_fail)
        error = error_of("export", tmp_path / "new.tar", "--source", archive, exit_code=FAILED)
        assert ("this machine" in error["message"], "disk space" in error["remedy"]) == (True, True)
        assert not list(tmp_path.glob("*new*"))

    @pytest.mark.parametrize("height", [2, 7], ids=["journal", "snapshot"])
    @pytest.mark.parametrize("fault", [StorageFailed, GatewayUnreachable])
    async def test_a_blob_that_cannot_be_read_is_not_invalid(self, fault, height):
        async def fail(_content_hash: str) -> bytes:
            raise fault("the blob cannot be read now")

        source = ChainSource(a_chain())
        source.blob = fail
        with pytest.raises(fault):
            await chain_at(source, source.world, height)

    async def test_a_node_without_memory_stops_and_blames_its_machine(self, tmp_path):
        def fail(_call: object) -> None:
            raise MemoryError

        with engine_stack(is_small=False) as sandbox:
            chain = record(sandbox)
        ledger = Ledger.open(tmp_path, chain.genesis, sandbox=sandbox)
        await ledger.apply(chain.bundles[0])
        sandbox.call = fail
        with pytest.raises(SystemRefused, match="this machine"):
            await ledger.apply(chain.bundles[1])
        assert (ledger.height, ledger.failure.reason) == (1, "out_of_memory")
        ledger.close()
