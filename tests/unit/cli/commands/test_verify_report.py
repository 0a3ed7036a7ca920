"""``verify`` says what it has checked and what was run, and compressed archives open like plain ones."""

import gzip
import json
import shutil
import sys
import tempfile
from compression import bz2, lzma, zstd

import pytest

from agentworld.history import read_history
from agentworld.world import World
from agentworld_cli import known_genesis
from agentworld_cli.app import FAILED, NOT_VERIFIED
from agentworld_cli.local_worlds import LocalWorld
from agentworld_client.audit import compression
from agentworld_client.audit.archive import ArchiveSource
from agentworld_core.codec import encode
from tests.unit.cli.commands.test_audit_engines import write_archive
from tests.unit.cli.commands.test_offline_audit import document, fill, invoke
from tests.unit.client.audit.test_fork_comparison import a_world
from tests.unit.client.chain_source import a_chain

FORMATS = {"gz": gzip, "bz2": bz2, "xz": lzma, "zst": zstd}
RULES = f"""from agentworld import on, rows

TAX = 0
RATE = 0.25
NOTE = "é"
PRICES = {{"b": [1, 2], "a": None}}
SALT = b"x"
LONG = "{"x" * 5000}"
TWICE = 1
TWICE = 2


@on("shop.terms")
def terms(state, action):
    return [TAX, RATE, NOTE, PRICES, SALT, len(LONG), TWICE, rows("stock").get("fish")]
"""


@pytest.fixture(scope="module")
def chain():
    return a_chain()


@pytest.fixture(scope="module")
def archive(chain, tmp_path_factory):
    return write_archive(tmp_path_factory.mktemp("plain") / "run.tar", chain)


def test_the_title_and_the_json_claim_only_what_was_checked(archive, chain):
    genesis, root = ("--genesis-hash", chain.state.genesis_hash), ("--state-root", chain.state.state_root)
    cases = {
        (): ("Verified and replayed against the source's own genesis only: nothing is pinned", "1001"),
        (*genesis, "--to", 8): ("Verified and replayed against the pinned genesis", "1101"),
        (*genesis, *root): ("Verified and replayed against the pinned genesis and state root", "1111"),
        (*root, "--no-replay"): ("Checked the signatures, without a replay, against the pinned state root", "0011"),
        (*genesis, "--to", 5): ("Replayed only heights 1 to 5 against the pinned genesis", "1100"),
        (*genesis, "--from", 8): ("Replayed only heights 7 to 8 against the pinned genesis", "1100"),
    }
    for words, (title, flags) in cases.items():
        assert invoke("verify", archive, *words).stdout.splitlines()[0] == title
        report = document(invoke("verify", archive, *words, "-o", "json"))
        keys = ("replayed", "genesis_pinned", "state_root_pinned", "whole_history")
        assert [report[key] for key in keys] == [flag == "1" for flag in flags]


def test_a_pinned_root_refuses_a_shorter_history_with_the_same_genesis(archive, chain, tmp_path):
    assert invoke("export", tmp_path / "short.tar", "--source", archive, "--to", 7).exit_code == 0
    result = invoke("verify", tmp_path / "short.tar", "--state-root", chain.state.state_root, "-o", "json")
    assert (result.exit_code, result.stdout) == (NOT_VERIFIED, "")
    assert json.loads(result.stderr)["error"]["place"] == "state_root"


def test_the_genesis_of_the_own_world_is_pinned(chain, tmp_path, monkeypatch):
    data = fill(tmp_path / "data", chain)
    (tmp_path / "genesis.cbor").write_bytes(encode(chain.genesis))
    assert not document(invoke("verify", data, "-o", "json"))["genesis_pinned"]
    monkeypatch.setattr(known_genesis, "local_worlds", lambda: [LocalWorld("own", tmp_path, False, "")])
    assert document(invoke("verify", data, "-o", "json"))["genesis_pinned"]
    (tmp_path / "genesis.cbor").write_bytes(b"another genesis")
    assert invoke("verify", data).exit_code == NOT_VERIFIED


def test_an_announced_genesis_applies_only_to_its_gateway():
    genesis = known_genesis.KnownGenesis("a" * 64, "the World's status")
    with known_genesis.announce_genesis("http://127.0.0.1:1", genesis):
        assert known_genesis.find_gateway_genesis("http://127.0.0.1:1") == genesis
        assert known_genesis.find_gateway_genesis("http://127.0.0.1:2") is None


def test_a_replay_without_the_sandbox_names_the_remedy(archive, monkeypatch):
    monkeypatch.setitem(sys.modules, "agentworld_sandbox", None)
    result = invoke("verify", archive)
    assert (result.exit_code, "install it" in result.stderr) == (FAILED, True)
    assert invoke("verify", archive, "--no-replay").exit_code == 0


def test_an_archive_has_its_seed_origin_and_parameters(tmp_path):
    script, forged = tmp_path / "shop.py", "x\nstate root  forged\x1b[2J"
    script.write_text(RULES)
    world = World(script, seed=forged, rows={"shop.stock": {"fish": 1}}, TAX=7, NOTE=forged)
    world.agent("ada").act("shop.terms")
    world.export(tmp_path / "run.tar")
    world.fork("taxed", [script], TAX=9).export(tmp_path / "fork.tar")

    report = document(invoke("verify", tmp_path / "run.tar", "-o", "json"))
    assert (report["seed"], report["origin"], bool(report["initial_rows"])) == (forged, None, True)
    (rules,) = report["rules"]
    assert rules["parameters"].pop("LONG").startswith("<5002 characters")
    prices = {"b": [1, 2], "a": None}
    assert rules["parameters"] == {"TAX": 7, "RATE": 0.25, "NOTE": forged, "PRICES": prices, "SALT": "b'x'"}
    text = invoke("verify", tmp_path / "run.tar").stdout
    assert ("TAX = 7" in text, text.count("\nstate root"), "\x1b" in text) == (True, 1, False)

    fork = document(invoke("verify", tmp_path / "fork.tar", "-o", "json"))
    assert (fork["origin"]["genesis_hash"], fork["origin"]["height"]) == (report["genesis_hash"], report["height"])
    assert (fork["seed"], fork["rules"][0]["parameters"]["TAX"]) == (forged, 9)


def test_compare_says_that_only_one_world_has_acted(tmp_path):
    world = a_world()
    fork = world.fork("other")
    fork.agent("ada").act("counter.add", by=2)
    paths = [one.export(tmp_path / f"{number}.tar").file for number, one in enumerate((world, fork))]
    for side, (first, second) in enumerate((paths[::-1], paths)):
        assert invoke("compare", second, "-s", first).stdout.startswith("Only other has actions since the fork\n")
        assert document(invoke("compare", second, "-s", first, "-o", "json"))["ahead"]["side"] == side


class TestCompression:
    @pytest.mark.quick
    @pytest.mark.parametrize("suffix", FORMATS)
    def test_the_name_of_an_export_selects_a_format_that_opens(self, archive, tmp_path, suffix):
        path = tmp_path / f"run.tar.{suffix}"
        assert invoke("export", path, "--source", archive).exit_code == 0
        assert FORMATS[suffix].decompress(path.read_bytes()) == archive.read_bytes()
        assert invoke("verify", path).stdout == invoke("verify", archive).stdout
        assert list(read_history(path)) == list(read_history(archive))

    @pytest.mark.parametrize("suffix", FORMATS)
    def test_damage_is_reported(self, archive, tmp_path, suffix):
        data, path = FORMATS[suffix].compress(archive.read_bytes()), tmp_path / "run"
        for damaged in (data[:-5], data[:12] + bytes(50) + data[62:]):
            path.write_bytes(damaged)
            result = invoke("verify", path)
            assert (result.exit_code, "cannot be decompressed" in result.stderr) == (NOT_VERIFIED, True)

    def test_a_file_that_expands_too_much_is_refused_and_leaves_nothing(self, archive, tmp_path, monkeypatch):
        monkeypatch.setattr(compression, "ALWAYS_ALLOWED_BYTES", 0)
        monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
        (tmp_path / "run.zst").write_bytes(zstd.compress(archive.read_bytes()[:512] + bytes(2**22)))
        result = invoke("verify", tmp_path / "run.zst")
        assert (result.exit_code, "expands to more than" in result.stderr) == (FAILED, True)
        assert [path.name for path in tmp_path.iterdir()] == ["run.zst"]

    def test_the_note_beside_the_original_is_used(self, archive, tmp_path):
        (tmp_path / "run.tar.gz").write_bytes(gzip.compress(archive.read_bytes()))
        shutil.copy(f"{archive}.engine", tmp_path)
        with ArchiveSource(tmp_path / "run.tar.gz") as source:
            assert source.engine

    def test_an_unsupported_format_is_not_written(self, archive, tmp_path):
        assert invoke("export", tmp_path / "run.zip", "--source", archive).exit_code == FAILED
        assert not list(tmp_path.iterdir())
