"""The main CLI commands, run against a real node and against misbehaving gateways."""

import asyncio
import csv
import dataclasses
import io
import json
import re
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partialmethod
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from typer.testing import CliRunner, Result

from agentworld_cli import suggestions
from agentworld_cli.app import FAILED, INTERRUPTED, NO_ANSWER, NOT_VERIFIED, USAGE, app, main
from agentworld_cli.foreground import read_config
from agentworld_cli.suggestions import format_command
from agentworld_client import gateway as gateway_module
from agentworld_client import submit as submit_module
from agentworld_client.access.credentials import Credentials, Endpoint
from agentworld_client.keys import save
from agentworld_client.nodes.status import NodeStatus
from agentworld_core.codec import encode
from agentworld_core.consensus.status import ProgressVerdict
from agentworld_core.messages import RevokedKey
from agentworld_core.signing import unsigned_id
from agentworld_node.node import Node
from agentworld_node.util.lazy_sandbox import LazySandbox
from agentworld_util.engine import engine_name
from tests.effort import few_of
from tests.unit.client.scripted import ScriptedGateway, hang_up, refusal, scripted
from tests.unit.node.conftest import ALONE
from tests.unit.node.material import Material, next_epoch, revocation, signer
from tests.unit.node.running import MemoryWorld, RunningNode

SECONDS = 30


def invoke(*words: object, text: str | None = None) -> Result:
    return CliRunner().invoke(app, [str(word) for word in words], input=text)


def test_suggested_command_includes_the_gateway_only_if_it_is_not_the_default(monkeypatch):
    monkeypatch.setenv("AGENTWORLD_GATEWAY", "http://a:1")
    assert (
        format_command("store", "repair")
        == format_command("store", "repair", gateway="http://a:1")
        == "agentworld store repair"
    )
    assert (
        format_command("submit", gateway="http://127.0.0.1:8080") == "agentworld submit --gateway http://127.0.0.1:8080"
    )


def test_suggested_command_keeps_the_access_of_the_owner(monkeypatch):
    monkeypatch.setattr(suggestions, "find_replacement", lambda url: Endpoint(url, Credentials()))
    assert format_command("submit", gateway="http://a:1") == "AGENTWORLD_GATEWAY=http://a:1 agentworld submit"


class Background:
    """An event loop in a background thread, so that nodes keep running while commands block the test's thread."""

    def __init__(self) -> None:
        self.loop = asyncio.new_event_loop()
        self.thread = threading.Thread(target=self.loop.run_forever)
        self.thread.start()

    def do(self, work: Any) -> Any:
        return asyncio.run_coroutine_threadsafe(work, self.loop).result(SECONDS)

    def end(self) -> None:
        self.loop.call_soon_threadsafe(self.loop.stop)
        self.thread.join(SECONDS)
        self.loop.close()


@pytest.fixture
def background() -> Iterator[Background]:
    made = Background()
    yield made
    made.end()


@pytest.fixture
def material(tmp_path: Path) -> Material:
    folder = tmp_path / "world"
    folder.mkdir()
    return Material(folder, validators=("v0",), parameters=ALONE)


@contextmanager
def default_gateway(
    background: Background, material: Material, monkeypatch: pytest.MonkeyPatch, sandbox: Any = None
) -> Iterator[RunningNode]:
    """Run a world with one validator, and make it the default gateway of the commands."""
    world = MemoryWorld(material)
    world.sandbox_of = lambda _name: sandbox
    (running,) = background.do(world.start())
    monkeypatch.setenv("AGENTWORLD_GATEWAY", running.url)
    yield running
    background.do(world.stop())


@pytest.fixture
def node(background: Background, material: Material, monkeypatch: pytest.MonkeyPatch) -> Iterator[Node]:
    with default_gateway(background, material, monkeypatch) as running:
        yield running.node


@pytest.fixture
def ada(tmp_path: Path) -> tuple[str, ...]:
    path = tmp_path / "ada.pem"
    save(signer("ada"), path)
    return ("--key", str(path), "--agent", "ada")


def disable_retries(monkeypatch: pytest.MonkeyPatch) -> None:
    """Disable the gateway client's retries, so that commands fail immediately."""
    impatient = partialmethod(gateway_module.GatewayClient.__init__, patience=0, request_timeout=5)
    monkeypatch.setattr(gateway_module.GatewayClient, "__init__", impatient)


def lines(result: Result) -> list[Any]:
    return [json.loads(line) for line in result.stdout.splitlines()]


def send_to_ada(bodies: Sequence[Any]) -> list[str]:
    """Return the arguments of ``submit`` that send a message with each of these bodies."""
    return [word for body in bodies for word in ("message.send", json.dumps({"to": "ada", "body": body}))]


class TestSubmit:
    def test_actions_come_from_a_file_or_standard_input(self, node, ada, tmp_path):
        rows = [
            {"kind": "agent.register", "payload": {"position": [0, 0]}},
            {"kind": "agent.move", "payload": {"to": [1, 1]}},
        ]
        text = "\n".join(json.dumps(row) for row in rows) + "\n\n"
        (tmp_path / "actions").write_bytes(text.encode("utf-16"))
        assert invoke("submit", *ada, "--file", tmp_path / "actions").exit_code == 0
        (tmp_path / "list").write_text(json.dumps(rows[1:], indent=2))
        assert invoke("submit", *ada, "--file", tmp_path / "list").exit_code == 0
        more = json.dumps(rows[1])
        assert invoke("submit", *ada, "--file", "-", text=more).exit_code == 0
        assert node.ledger.chain.tree.get(b"agent/ada") is not None

    def test_actions_are_shown_as_committed_or_as_refused_with_a_remedy(self, node, ada):
        result = invoke("submit", *ada, "agent.move", '{"to": [1, 1]}')
        assert (result.exit_code, "unauthorized: the agent ada is not registered" in result.stdout) == (FAILED, True)
        result = invoke("submit", *ada, "agent.register", '{"position": [0, 0]}', "agent.move", '{"to": [3, 4]}')
        assert (result.exit_code, result.stdout.count("committed")) == (0, 2), result.output
        result = invoke("submit", *ada, "agent.move", '{"to": [5, 5]}', "--output", "json")
        (receipt,) = lines(result)
        assert (result.exit_code, receipt["status"], receipt["ok"]) == (0, "committed", True)
        result = invoke("submit", *ada, "message.send", '{"to": "nobody", "body": "hello"}', "-o", "json")
        assert (result.exit_code, lines(result)[0]["ok"]) == (FAILED, False)
        for words, remedy in (
            (("agent.mvoe", "{}"), "agent.move, object.create"),
            (("agent.move", '{"too": 1}'), 'such as {"to": [3, 4]}'),
            (("message.send", '{"to": "Bob", "body": 1}'), "lower-case letters"),
        ):
            result = invoke("submit", *ada, *words)
            assert (result.exit_code, remedy in result.stdout) == (FAILED, True), result.stdout

    def test_an_action_is_committed_after_a_block_that_was_slow_to_build(self, node, ada, monkeypatch):
        monkeypatch.setattr("agentworld_node.consensus.builder.DEADLINE_MS", -1)
        for words in (("agent.register", '{"position": [0, 0]}'), ("agent.move", '{"to": [1, 1]}')):
            assert invoke("submit", *ada, *words).exit_code == 0
        assert node.ledger.height == 2

    @pytest.mark.parametrize(
        ("words", "says"),
        [
            pytest.param((), "KIND", id="no-action"),
            pytest.param(("agent.move", "{"), "JSON", id="invalid-json"),
            pytest.param(("agent.move", '{"to": NaN}'), "NaN", id="float"),
            pytest.param(("agent.move", '{"to": "Gr\udcfc"}'), "UTF-8", id="invalid-utf-8"),
            pytest.param(("Not A Kind",), "action_kind", id="invalid-kind"),
            pytest.param(("--file", "nowhere"), "nowhere", id="missing-file"),
            pytest.param(("--file", "-"), "no actions", id="empty-file"),
            pytest.param(("--file", "-", "agent.move"), "--file", id="file-and-kind"),
            pytest.param(("agent.move", '{"to": [1, 1]}', '{"to": [2, 2]}'), "second payload", id="two-payloads"),
            pytest.param(('{"to": [1, 1]}',), "KIND", id="payload-without-kind"),
            pytest.param(("agent.move", "[1, 1]"), "object", id="list-payload"),
        ],
    )
    def test_invalid_arguments_are_reported(self, node, ada, words, says, text_snapshot):
        result = invoke("submit", *ada, *words, text="")
        assert result.exit_code == FAILED
        assert says in result.stderr
        assert result.stderr == text_snapshot
        assert result.stdout == ""

    def test_invalid_line_in_a_file_is_reported_with_its_number(self, node, ada):
        good = '{"kind": "agent.register", "payload": {"position": [0, 0]}}\n'
        for text in (
            "[]",
            "3",
            '{"payload": {}}',
            '{"kind": 3}',
            '{"kind": "agent.move", "payload": [1]}',
            '{"kind": "agent.move", "paylod": {"to": [1, 1]}}',
            "{",
        ):
            result = invoke("submit", *ada, "--file", "-", text=good + text)
            assert (result.exit_code, "line 2" in result.stderr) == (FAILED, True), text

    def test_unknown_outcome_prints_a_nonce_that_makes_the_retry_idempotent(self, node, background, ada, material):
        invoke("submit", *ada, "agent.register", '{"position": [0, 0]}')
        words = ("submit", *ada, "message.send", '{"to": "ada", "body": "hello"}', "agent.move", '{"to": [1, 1]}')
        with (
            background_gateway(background, web.Response(body=encode(material.genesis)), hang_up) as gateway,
            pytest.MonkeyPatch.context() as patch,
        ):
            disable_retries(patch)
            result = invoke(*words, "--gateway", gateway.url)
        assert result.exit_code == NO_ANSWER
        nonce = result.stderr.partition("--nonce ")[2].split()[0]
        first, again = (lines(invoke(*words, "--nonce", nonce, "-o", "json")) for _ in range(2))
        assert [(one["height"], one["ok"]) for one in again] == [(one["height"], one["ok"]) for one in first]
        assert node.ledger.chain.tree.get(b"mail/ada/" + b"1".zfill(20)) is not None
        assert node.ledger.chain.tree.get(b"mail/ada/" + b"2".zfill(20)) is None

    def test_nonce_in_nanoseconds_is_refused_with_a_hint(self, node, ada):
        result = invoke("submit", *ada, "agent.register", "--nonce", time.time_ns())
        assert (result.exit_code, "date +%s%6N" in result.stderr) == (FAILED, True)

    def test_missing_key_file_is_reported(self, node, tmp_path, text_snapshot):
        result = invoke("submit", "--key", tmp_path / "none", "--agent", "ada", "agent.move")
        assert (result.exit_code, "agentworld keys generate" in result.stderr) == (FAILED, True)
        assert result.stderr == text_snapshot

    def test_agent_and_key_default_to_a_new_agent_named_after_the_user(self, node, tmp_path, monkeypatch):
        monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
        monkeypatch.setenv("LOGNAME", "Zoë Miller")
        for x in (1, 2):
            result = invoke("submit", "agent.move", f'{{"to": [{x}, 1]}}')
            assert result.exit_code == 0, result.output
        assert node.ledger.chain.tree.get(b"agent/zoe-miller") is not None


class TestReadCommands:
    @pytest.mark.parametrize("problem", ["beat_problem", "action_problem"])
    def test_status_reports_beats_and_actions_that_the_proposer_cannot_execute(self, node, problem, monkeypatch):
        monkeypatch.setattr(type(node.omissions), problem, "too slow in module terrain")
        shown = invoke("status", "--gateway", f"http://127.0.0.1:{node.http_port}").stdout
        assert "too slow in module terrain" in shown

    def test_status_names_the_engine_and_its_failed_test(self, node, tmp_path):
        words = ("status", "--gateway", f"http://127.0.0.1:{node.http_port}")
        assert (engine_name() in invoke(*words).stdout, "engine problem" in invoke(*words).stdout) == (True, False)
        sandbox = LazySandbox(tmp_path)
        sandbox.problem = "cannot map executable memory"
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(node.ledger, "chain", dataclasses.replace(node.ledger.chain, sandbox=sandbox))
            assert f"engine problem  {sandbox.problem}" in invoke(*words).stdout

    @pytest.mark.quick
    def test_status_revocations_and_keys_are_shown(self, node, ada):
        invoke("submit", *ada, "agent.register", '{"position": [0, 0]}')
        (status,) = lines(invoke("status", "--gateway", f"http://127.0.0.1:{node.http_port}", "-o", "json"))
        assert (status["node_id"], status["head"]["height"]) == ("v0", 1)
        assert status["head"]["state_root"] == node.ledger.chain.state_root
        assert "v0" in invoke("status", "--gateway", f"http://127.0.0.1:{node.http_port}").stdout
        (revocations,) = lines(invoke("revocations", "status", "-o", "json"))
        assert (revocations["node_id"], revocations["revoked"], revocations["members"]) == ("v0", [], [])
        assert "last comparison" in invoke("revocations", "status").stdout
        (rows,) = lines(invoke("keys", "list", "-o", "json"))
        assert {(row["owner"], row["key_id"]) for row in rows} == {
            ("governance", signer("gov").key_id),
            ("v0", signer("v0").key_id),
        }
        assert "governance" in invoke("keys", "list").stdout

    def test_revoked_keys_are_listed_once_a_directory_has_them(self, node, background):
        statement = revocation(signer("eve").key_id)
        directory = next_epoch(
            node.ledger.genesis.directory, revoked=[RevokedKey(statement.key_id, unsigned_id(statement))]
        )
        background.do(node.membership.submit_directory(directory))
        background.do(node.ledger.wait_height(2, seconds=SECONDS))
        (rows,) = lines(invoke("keys", "list", "-o", "json"))
        assert [row["key_id"] for row in rows if row["state"] == "revoked"] == [statement.key_id]

    def test_follow_starts_with_the_newest_block_and_describes_its_events(self, node, ada):
        invoke("submit", *ada, "agent.register", '{"position": [0, 0]}')
        invoke("submit", *ada, "agent.move", '{"to": [3, 4]}', "message.send", '{"to": "eve", "body": 1}')
        result = invoke("follow", "--count", 1)
        moved, refused = (action.action_id[:8] for action in node.ledger.bundle(2).batch.actions)
        assert result.stdout.splitlines()[1:] == [
            f"  ada moved to [3, 4]  [action {moved}… by ada]",
            f"  ada was refused: eve is not registered (not_found)  [action {refused}… by ada]",
        ]
        result = invoke("follow", "--from", 1, "--count", 1, "--agent", "ada", "--kind", "agent.m*", "-o", "json")
        assert [event["kind"] for event in lines(result)[0]["events"]] == ["agent.moved"]

    def test_follow_stops_at_the_head_or_at_the_given_height(self, node, ada, text_snapshot):
        assert "no block has been committed yet" in invoke("follow", "--no-follow").stderr
        for words in (("agent.register", '{"position": [0, 0]}'), ("agent.move", '{"to": [1, 1]}')):
            invoke("submit", *ada, *words)
        for words, heights in (
            (("--from", 1, "--no-follow"), [1, 2]),
            (("--from", 1, "--count", 2), [1, 2]),
            (("--from", 1, "--to", 1), [1]),
            (("--from", 1, "--to", 9, "--no-follow", "--kind", "agent.moved"), [2]),
            (("--from", 3, "--no-follow"), []),
        ):
            result = invoke("follow", *words, "-o", "json")
            assert (result.exit_code, [document["height"] for document in lines(result)]) == (0, heights)
        assert invoke("follow", "--from", 2, "--count", 1).stdout.startswith("2 ")
        result = invoke("follow", "--agent", "Ada", "--no-follow")
        assert (result.exit_code, "--agent: is not an id (got 'Ada'); use" in result.stderr) == (1, True)
        error = invoke("follow", "--from", 2, "--to", 1).stderr
        assert "(invalid_field) --to:" in error
        assert error == text_snapshot

    def test_events_prints_csv_json_or_excel(self, node, ada, text_snapshot):
        for words in (
            ("agent.register", '{"position": [0, 0]}'),
            ("object.create", '{"object_id": "lamp", "data": "é,1"}'),
        ):
            invoke("submit", *ada, *words)
        header, row = csv.reader(invoke("events", "object.*", "--to", "head").stdout.splitlines())
        assert header[:7] == ["height", "time_ms", "event", "data", "owner", "version", "object_id"]
        assert (row[0], row[2:7]) == ("2", ["object.created", "é,1", "ada", "1", "lamp"])
        rows = lines(invoke("events", "--to", 1, "-o", "json"))
        assert [(row["height"], row["event"], row["position"]) for row in rows] == [(1, "agent.registered", [0, 0])]
        assert "--to: must be HEAD" in invoke("events", "--from", 2, "--to", 1).stderr
        nothing = invoke("events", "lake.caught")
        assert nothing.stdout == "height,time_ms,event,action_id,action_agent,time_utc\n"
        assert nothing.stderr, "a mistyped kind must not go unnoticed"
        assert nothing.stderr == text_snapshot
        assert invoke("events", "lake.caught", "-o", "excel").stdout == "\ufeff" + nothing.stdout

    def test_events_escapes_spreadsheet_formulas_in_agent_text(self, node, ada):
        said = ["=1+1", "+49 170", "-x", "@x", "\t=1", "\r=1", "\n=1", "＝1", "b", "a\r\nb", -5, ["=1"]]
        invoke("submit", *ada, "agent.register", '{"position": [-3, 0]}')
        invoke("submit", *ada, *send_to_ada(said))
        table = invoke("events", "message.sent").stdout_bytes.decode()
        rows = list(csv.DictReader(io.StringIO(table, newline="")))
        cells = ["'=1+1", "'+49 170", "'-x", "'@x", "'\t=1", r"'\x0d=1", "'\n=1", "'＝1", "b", "a\r\nb", "-5", '["=1"]']
        assert [row["body"] for row in rows] == cells
        assert [row["body"] for row in lines(invoke("events", "message.sent", "-o", "json"))] == said

    @pytest.mark.quick
    def test_control_characters_in_agent_text_are_escaped(self, node, ada):
        escapes = {"\x07": r"\x07", "\x1b": r"\x1b", "\x9b": r"\x9b", "\r": r"\x0d", "\u202e": r"\u202e", "\n": r"\n"}
        texts = [f"a{character}]0;title" for character in escapes]
        characters = "".join(escapes)  # `diff` would cut off the last characters of a longer value
        lamp = json.dumps({"object_id": "lamp", "data": {characters: characters}})
        invoke("submit", *ada, "agent.register", '{"position": [0, 0]}')
        invoke("submit", *ada, "object.create", lamp, *send_to_ada(texts))
        followed = invoke("follow", "--from", 2, "--no-follow").stdout
        assert re.findall(r"ada wrote to ada: a(.*)\]0;title  \[action ", followed) == [*escapes.values()]
        for words in (
            ("events",),
            ("inspect", "object", "lamp"),
            ("inspect", "block", node.ledger.height),
            ("diff", 1, "HEAD"),
            ("submit", *ada, "".join(texts)),
            ("inspect", "object", "".join(texts)),
        ):
            result = invoke(*words)
            assert set(result.stdout + result.stderr) & escapes.keys() <= {"\n"}, words
        assert [row["body"] for row in lines(invoke("events", "message.sent", "-o", "json"))] == texts

    def test_gateway_address_needs_no_scheme_and_a_wrong_path_is_not_an_empty_world(self, node):
        for words in (("module", "list"), ("inspect", "state", "meta")):
            result = invoke(*words, "--gateway", f"localhost:{node.http_port}")
            assert result.exit_code == 0, result.output
        result = invoke("module", "list", "--gateway", f"http://127.0.0.1:{node.http_port}/elsewhere")
        assert (result.exit_code, "path" in result.stderr) == (FAILED, True), result.output

    @pytest.mark.quick
    def test_follow_reports_that_it_waits_for_a_future_height(self, background, material, monkeypatch, text_snapshot):
        disable_retries(monkeypatch)
        status = {"head": {"height": 3}, "sync": {"network_height": 3, "behind": False}}
        answers = web.json_response(status), web.Response(body=b"")
        with background_gateway(background, *answers, worlds=[encode(material.genesis)]) as gateway:
            result = invoke("follow", "--from", 99, "--gateway", gateway.url)
        notice = result.stderr.splitlines()[0]
        assert ("3" in notice, "99" in notice) == (True, True)
        assert notice == text_snapshot
        assert "--from: is neither a height nor a time" in invoke("follow", "--from", -1).stderr

    def test_closed_stream_exits_with_3(self, background, material, monkeypatch, text_snapshot):
        disable_retries(monkeypatch)
        status = {"head": {"height": 3}, "sync": {"network_height": 3, "behind": False}}
        answers = web.json_response(status), web.Response(body=b"")
        with background_gateway(background, *answers, worlds=[encode(material.genesis)]) as gateway:
            result = invoke("follow", "--from", 2, "--gateway", gateway.url)
        assert (result.exit_code, gateway.url in result.stderr) == (NO_ANSWER, True)
        assert result.stderr == text_snapshot

    def test_consensus_status_lists_no_missing_votes_while_idle(self, node):
        shown = invoke("consensus", "status").stdout
        assert ("ok idle" in shown, "missing" in shown) == (True, False), shown

    @pytest.mark.quick
    def test_network_commands_show_peers_providers_and_problems(self, node, ada, text_snapshot):
        invoke("submit", *ada, "agent.register", '{"position": [0, 0]}')
        assert "v0 has no peers" in invoke("network", "peers").stdout
        result = invoke("network", "doctor")
        assert (result.exit_code, "v0" in result.stdout, "0 peers" in result.stdout) == (0, True, True)
        assert result.stdout == text_snapshot
        result = invoke("network", "providers", node.ledger.block_hash(1))
        assert (result.exit_code, "v0" in result.stdout) == (0, True)
        assert result.stdout.splitlines()[-1].split() == text_snapshot
        assert invoke("network", "providers", f" {node.ledger.block_hash(1).upper()} ").exit_code == 0
        result = invoke("network", "providers", "a" * 64)
        assert (result.exit_code, "v0" in result.stdout, "0 peers" in result.stdout) == (FAILED, True, True)
        assert result.stdout == text_snapshot
        result = invoke("network", "providers", "abc")
        assert (result.exit_code, "HASH: is not a" in result.stderr) == (FAILED, True)
        node.scores.ban("stranger", "head", 2**50, why="is [forged]")
        assert "head for" in invoke("network", "peers").stdout
        result = invoke("network", "doctor")
        assert result.exit_code == FAILED
        assert "stranger is banned from head for" in result.stdout
        assert ": is [forged]; " in result.stdout
        assert result.stdout.partition("[forged]; ")[2] == text_snapshot

    @pytest.mark.quick
    def test_version_help_and_usage_errors_are_printed(self):
        assert invoke("version").stdout.startswith("agentworld ")
        assert set(lines(invoke("version", "-o", "json"))[0]) == {"version"}
        assert "[KIND [PAYLOAD]…]\n" in invoke("submit", "--help").stdout
        shown = invoke("store", "repair", "--help").stdout
        assert "--node-data DIR" in shown
        assert "--genesis-file FILE" in shown
        assert "<" not in shown, "the help shows a Python type"
        assert invoke("no-such-command").exit_code == USAGE
        assert invoke("module", "list", "--colour", "red").exit_code == USAGE
        assert invoke("module", "list", "--output", "yaml").exit_code == USAGE


class TestVerify:
    @pytest.mark.quick
    def test_valid_world_is_verified_and_the_block_store_is_reused(self, node, ada, tmp_path):
        invoke("submit", *ada, "agent.register", '{"position": [0, 0]}')
        result = invoke("verify", "--replay", "--store", tmp_path / "store", "-o", "json")
        (report,) = lines(result)
        assert (result.exit_code, report["state_root"]) == (0, node.ledger.chain.state_root)
        assert report["replayed"] is True
        result = invoke("verify", "--store", tmp_path / "store", "--genesis-hash", report["genesis_hash"])
        assert result.exit_code == 0
        assert "0 read, 1 from the store" in result.stdout

    def test_diff_and_failed_verifications_have_their_exit_codes(self, node, ada):
        invoke("submit", *ada, "agent.register", '{"position": [0, 0]}')
        result = invoke("diff", 1, 1)
        assert (result.exit_code, "nothing changed" in result.stdout) == (0, True)
        assert "nothing changed" not in invoke("diff", 0, 1).stdout
        result = invoke("verify", "--genesis-hash", "a" * 64)
        assert (result.exit_code, "height 0" in result.stderr) == (NOT_VERIFIED, True)
        assert invoke("verify", "--to", 7).exit_code == NO_ANSWER
        assert invoke("verify", "--to", -1).exit_code == USAGE

    def test_unusable_store_directory_is_named_in_the_error(self, node, tmp_path):
        (tmp_path / "file").touch()
        for folder in (tmp_path / "file" / "store", Path("/proc/store")):
            result = invoke("verify", "--store", folder)
            assert (result.exit_code, str(folder) in result.stderr) == (FAILED, True)
            assert result.stderr.startswith("error (invalid_field) store: cannot be used on this machine: ")


class TestInspect:
    @pytest.mark.quick
    def test_inspect_shows_verified_agents_receipts_blocks_and_segments(self, node, ada, text_snapshot):
        (receipt,) = lines(invoke("submit", *ada, "agent.register", '{"position": [2, 3]}', "-o", "json"))
        (found,) = lines(invoke("inspect", "agent", "ada", "-o", "json"))
        assert (found["value"]["position"], found["state_root"]) == ([2, 3], node.ledger.chain.state_root)
        assert "Merkle proof" in found["proof"][-1]
        assert found["proof"][-1] == text_snapshot
        assert "checked" in invoke("inspect", "receipt", receipt["action_id"]).stdout
        (block,) = lines(invoke("inspect", "block", 1, "-o", "json"))
        assert block["block_hash"] == node.ledger.chain.block_hash
        (segment,) = lines(invoke("inspect", "segment", block["segments"][0]["content_hash"], "-o", "json"))
        assert segment["height"] == 1
        assert lines(invoke("inspect", "state", "meta", "--height", 0, "-o", "json"))[0]["value"]["tick"] == 0

        result = invoke("inspect", "agent", "nobody")
        assert (result.exit_code, "there is no agent nobody: " in result.stderr) == (FAILED, True)
        assert invoke("inspect", "block", 7).exit_code == invoke("inspect", "receipt", "a" * 64).exit_code == FAILED


class TestKeys:
    def test_key_is_generated_shown_and_not_overwritten(self, tmp_path, text_snapshot):
        path = tmp_path / "ada.pem"
        (made,) = lines(invoke("keys", "generate", path, "-o", "json"))
        (shown,) = lines(invoke("keys", "show", path, "-o", "json"))
        assert shown == made
        assert made["peer_id"].startswith("12D3KooW")
        result = invoke("keys", "generate", path)
        assert (result.exit_code, path.name in result.stderr) == (FAILED, True)
        assert result.stderr == text_snapshot
        assert invoke("keys", "generate", path, "--force").exit_code == 0
        (other,) = lines(invoke("keys", "show", path, "-o", "json"))
        assert other["key_id"] != made["key_id"]
        assert other["key_id"] in invoke("keys", "show", path).stdout

    def test_missing_key_file_is_reported_as_json_on_request(self, tmp_path):
        result = invoke("keys", "show", tmp_path / "none", "-o", "json")
        assert result.exit_code == FAILED
        assert result.stdout == ""
        assert json.loads(result.stderr)["error"]["code"] == "not_found"


class TestMisbehavingGateways:
    @pytest.fixture(autouse=True)
    def hurry(self, monkeypatch: pytest.MonkeyPatch) -> None:
        disable_retries(monkeypatch)

    @pytest.mark.parametrize("words", [("module", "list"), ("status",), ("verify",), ("keys", "list"), ("follow",)])
    def test_unreachable_gateway_exits_with_3(self, words, silent_address):
        result = invoke(*words, "--gateway", f"http://{silent_address}")
        assert result.exit_code == NO_ANSWER
        assert f"http://{silent_address}: connection refused" in result.stderr
        assert "Traceback" not in result.output

    @pytest.mark.parametrize("address", ["nonsense", "ftp://host", "http://", "http://host:99999", "http://host:x"])
    def test_invalid_gateway_address_is_reported(self, address, text_snapshot):
        result = invoke("module", "list", "--gateway", address)
        assert result.exit_code == FAILED
        assert "(invalid_field) gateway:" in result.stderr
        assert f"(got '{address}')" in result.stderr
        assert result.stderr == text_snapshot

    @pytest.mark.parametrize(
        "words", few_of([("module", "list"), ("status",), ("verify",), ("keys", "list"), ("follow",)], 2)
    )
    @pytest.mark.parametrize(
        ("answer", "code"),
        [
            (refusal(400, "invalid_field", retryable=False), FAILED),
            (refusal(503, "busy", retryable=True), FAILED),
            (refusal(504, "timed_out", retryable=True), NO_ANSWER),
            (web.Response(status=500, body=b"<html>"), FAILED),
            (hang_up, NO_ANSWER),
        ],
    )
    def test_gateway_error_is_printed_to_stderr_with_the_right_exit_code(self, background, words, answer, code):
        with background_gateway(background, answer) as gateway:
            result = invoke(*words, "--gateway", gateway.url)
        assert result.exit_code == code, result.output
        assert result.stderr.startswith("error ")
        assert result.stdout == ""

    def test_malformed_response_is_reported_as_an_error(self, background):
        with background_gateway(background, web.Response(body=b"garbage")) as gateway:
            for words in (("module", "list"), ("status",), ("verify",), ("keys", "list")):
                result = invoke(*words, "--gateway", gateway.url)
                assert (result.exit_code, result.stderr.startswith("error ")) == (FAILED, True)

    def test_action_not_committed_in_time_exits_with_3(self, background, ada, material):
        async def answer(request: web.Request) -> web.StreamResponse:
            if request.path == "/v1/genesis":
                return web.Response(body=encode(material.genesis))
            return web.json_response({"results": [{"action_id": "a" * 64, "status": "pooled"}]})

        with background_gateway(background, answer) as gateway:
            words = ("submit", *ada, "--gateway", gateway.url, "agent.move", '{"to": [1, 1]}')
            assert invoke(*words).exit_code == NO_ANSWER
            assert invoke(*words, "--no-wait").exit_code == 0

    def test_status_counts_connected_peers_that_are_not_listed(self, background):
        verdict = ProgressVerdict(state="Idle", message="idle")
        said = NodeStatus(node_id="v0", connected_peers=("12D4",), expected_peers=0, progress=verdict)
        with background_gateway(background, web.json_response(said.to_json())) as gateway:
            shown = invoke("status", "--gateway", gateway.url).stdout
        assert "1 connected, 0 listed" in shown

    def test_unanswered_action_is_shown_as_unknown_next_to_the_other_receipts(
        self, background, ada, material, monkeypatch
    ):
        monkeypatch.setattr(submit_module, "SUBMIT_CHUNK", 1)
        genesis = web.Response(body=encode(material.genesis))
        first = web.json_response({"results": [{"action_id": "a" * 64, "status": "pooled"}]})
        with background_gateway(background, genesis, first, hang_up) as gateway:
            words = ("agent.move", '{"to": [1, 1]}', "agent.move", '{"to": [2, 2]}')
            result = invoke("submit", *ada, "--no-wait", *words, "--gateway", gateway.url)
        assert result.exit_code == NO_ANSWER, result.output
        _, taken, lost = result.stdout.splitlines()
        assert taken.split()[:2] == ["a" * 64, "pooled"]
        assert lost.split()[1:4] == ["unknown", "-", "gateway_unreachable:"]

    @pytest.mark.parametrize("text", ["[red]x[/red]", "[/x]", "\\\\[/x]"])
    def test_text_from_the_gateway_is_not_interpreted_as_markup(self, background, ada, material, text):
        results = web.json_response({"results": [{"error": {"code": text, "message": text}}]})
        words = ("submit", *ada, "agent.move", '{"to": [1, 1]}')
        with background_gateway(background, web.Response(body=encode(material.genesis)), results) as gateway:
            result = invoke(*words, "--gateway", gateway.url)
        assert result.exit_code == FAILED
        assert f"{text}: {text}" in result.stdout
        refused = web.json_response({"error": {"code": text, "message": text}}, status=400)
        with background_gateway(background, refused) as gateway:
            result = invoke(*words, "--gateway", gateway.url)
        assert result.exit_code == FAILED
        assert result.stderr.strip() == f"error ({text}) {text}"


class TestNodeCommand:
    @pytest.mark.quick
    def test_a_node_of_a_local_world_does_not_start_without_its_access_file(self, material, tmp_path):
        config, access = tmp_path / "world/nodes/v0/config.json", tmp_path / "world/access/access.json"
        for file in (config, access):
            file.parent.mkdir(parents=True)
            file.write_text(json.dumps(material.config("v0").to_dict()))
        result = invoke("node", "--config", config)
        assert (result.exit_code, "--access-file: is required" in result.stderr) == (FAILED, True), result.stderr

    def test_invalid_configuration_exits_with_1(self, material, tmp_path, text_snapshot):
        good = material.config("v0").to_dict()
        path = tmp_path / "node.json"
        cases: list[tuple[Any, str]] = [
            ({**good, "roles": ["validator", "king"]}, "roles[1]:"),
            ({**good, "http_port": 99999}, "http_port:"),
            ({**good, "colour": "red"}, "colour"),
            ({**good, "world_id": "No Such"}, "world_id"),
            ({**good, "world_id": 3}, "world_id"),
            ({**good, "key_folder": ""}, "key_folder"),
            ({**good, "lease": {**good["lease"], "duration_ms": 1}}, "lease"),
            ({**good, "lease": {**good["lease"], "kind": "stone"}}, "lease.kind:"),
            ([], "must be a mapping"),
        ]
        for settings, words in cases:
            path.write_text(json.dumps(settings))
            result = invoke("node", "--config", path)
            assert (result.exit_code, words in result.stderr) == (FAILED, True), (settings, result.stderr)
            assert result.stderr == text_snapshot
        path.write_text("{")
        assert "is not JSON" in invoke("node", "--config", path).stderr
        (tmp_path / "node.yaml").write_text("a: [")
        assert "not valid YAML" in invoke("node", "--config", tmp_path / "node.yaml").stderr
        assert "cannot be read" in invoke("node", "--config", tmp_path / "none").stderr
        path.write_text(json.dumps(good))
        for option, value, field in (
            ("--roles", "validator,king", "roles[1]:"),
            ("--roles", "", "roles[0]:"),
            ("--log-level", "loud", "level:"),
        ):
            error = invoke("node", "--config", path, option, value).stderr
            assert field in error
            assert error == text_snapshot
        assert invoke("node").exit_code == USAGE

    def test_configuration_can_be_yaml(self, material, tmp_path):
        config = material.config("v0")
        path = tmp_path / "node.yml"
        path.write_text(json.dumps(config.to_dict(), indent=2))
        assert read_config(path) == config


class TestMain:
    def test_unexpected_exception_shows_a_traceback_only_in_debug_mode(self, monkeypatch, capsys):
        monkeypatch.setattr("agentworld_cli.app.app", lambda: 1 // 0)
        monkeypatch.delenv("AGENTWORLD_DEBUG", raising=False)
        with pytest.raises(SystemExit) as ended:
            main()
        assert ended.value.code == FAILED
        assert "ZeroDivisionError" in capsys.readouterr().err
        monkeypatch.setenv("AGENTWORLD_DEBUG", "1")
        with pytest.raises(ZeroDivisionError):
            main()

    def test_keyboard_interrupt_exits_with_130(self, monkeypatch):
        def interrupt(_self: object, *_rest: object) -> None:
            raise KeyboardInterrupt

        monkeypatch.setattr(gateway_module.GatewayClient, "__init__", interrupt)
        assert invoke("module", "list").exit_code == INTERRUPTED


@contextmanager
def background_gateway(background: Background, *answers: Any, **options: Any) -> Iterator[ScriptedGateway]:
    """Run a scripted gateway on the background event loop."""
    context = scripted(*answers, **options)
    gateway = background.do(context.__aenter__())
    try:
        yield gateway
    finally:
        background.do(context.__aexit__(None, None, None))


def test_genesis_hash_may_have_uppercase_letters_and_surrounding_whitespace():
    pasted = f" {'AB' * 32}\n"
    assert "--peer" in invoke("observe", "--world", "aurora", "--genesis-hash", pasted, "--peer", "nowhere").stderr
    result = invoke("verify", "nowhere", "--genesis-hash", pasted)
    assert (result.exit_code, "nowhere" in result.stderr) == (FAILED, True)
