"""An organizer converts between accounts and agent IDs, with the settings of the world and the logs of its nodes."""

import json
import logging

import pytest
from typer.testing import CliRunner

from agentworld_cli.app import app
from agentworld_cli.kubectl.commands import plugin
from agentworld_cli.kubectl.runner import Kubectl
from agentworld_core.errors import NotAvailable
from agentworld_core.player_claims import Account
from agentworld_node.players import account_log
from agentworld_node.players.account_log import REPEAT_INTERVAL_MS, AccountLog

pytestmark = pytest.mark.quick


PEOPLE, PROGRAMS = "https://login.example.com", "https://ci.example.com"
PLAYERS = {"issuer": PROGRAMS, "audience": "game", "claims": {"sub": "*"}}
PLAYERS["issuers"] = [{"issuer": PEOPLE, "audience": "game", "idClaim": "email", "claims": {"sub": ["*"]}}]
WORLD = {"kind": "World", "metadata": {"name": "aurora"}, "spec": {"gateway": {"access": {"players": PLAYERS}}}}
ADA = Account(issuer=PEOPLE, claim="email", value="ada@example.com")
ODD = Account(issuer=PROGRAMS, claim="sub", value='Zoë "100%"\n\x1b[2J a=b of c')


@pytest.fixture(params=["local", "kubernetes"])
def accounts(request, tmp_path, caplog, monkeypatch):
    """The command, in a world whose earlier log has the account ODD and a forged line for ADA."""
    with caplog.at_level(logging.INFO):
        AccountLog().record(ODD, now_ms=0)
    text = f"{caplog.text}agent {ADA.agent_id} is the account email=eve@example.com of {PEOPLE}\n"
    if request.param == "local":
        (tmp_path / "world.json").write_text(json.dumps([WORLD]))
        (tmp_path / "nodes/gateway").mkdir(parents=True)
        (tmp_path / "nodes/gateway/log.1").write_text(text)
        return lambda *words: CliRunner().invoke(app, ["accounts", "--data", str(tmp_path), *words])

    def run(_self, verb, target, *options):
        if target == "pod/pending":
            raise NotAvailable("is waiting to start")
        if verb == "logs":
            return text if "--previous=true" in options else ""
        restarted = {"containerStatuses": [{"name": "node", "restartCount": 1}]}
        pods = [{"metadata": {"name": "pending"}}, {"metadata": {"name": "gateway"}, "status": restarted}]
        return json.dumps({"items": pods if target == "pods" else [WORLD]})

    monkeypatch.setattr(Kubectl, "run", run)
    return lambda *words: CliRunner().invoke(plugin, ["accounts", "aurora", *words])


def found(result):
    return result.exit_code, {row["agent"]: row["account"] for row in json.loads(result.stdout)["accounts"]}


def test_an_id_is_found_in_the_logs_or_among_the_given_accounts(accounts, tmp_path):
    assert found(accounts("-o", "json")) == (0, {ODD.agent_id: ODD.value})
    assert len(accounts().stdout.splitlines()) == 2
    assert found(accounts(ODD.agent_id, ADA.agent_id, "-o", "json")) == (1, {ODD.agent_id: ODD.value})
    (tmp_path / "entrants").write_text(" Ada@Example.com \r\n\r\n", encoding="utf-8-sig")
    result = accounts(ADA.agent_id, "--file", str(tmp_path / "entrants"), "--issuer", PEOPLE, "-o", "json")
    assert found(result) == (0, {ADA.agent_id: ADA.value})


def test_a_mistake_is_not_converted_to_an_id(accounts):
    assert "is not an agent ID" in accounts(ADA.agent_id[:-1]).stderr
    assert "is not an issuer of aurora" in accounts("ada", "--issuer", f"{PEOPLE}/").stderr
    assert "is not an email address" in accounts("Ada <ada@example.com>", "--issuer", PEOPLE).stderr
    assert "not by the claim email" in accounts(ADA.value, "--issuer", PROGRAMS).stderr
    assert "names no account" in accounts(" ").stderr


@pytest.mark.parametrize("line", [r"{\rtf1\ansi\ansicpg1252", "1001,Ada", "1001;Ada", "1001\tAda"])
def test_a_table_or_rich_text_is_not_read_as_a_list_of_accounts(accounts, tmp_path, line):
    (tmp_path / "entrants").write_text(f"\n{line}\n1002\n")
    result = accounts("--file", str(tmp_path / "entrants"), "--issuer", PROGRAMS)
    assert (result.exit_code, result.stdout) == (1, "")
    assert "line 2 is not a single account" in result.stderr
    assert accounts(line, "--issuer", PROGRAMS).exit_code == 0


def test_an_account_is_converted_without_a_world():
    result = CliRunner().invoke(app, ["accounts", "1234", "--issuer", PEOPLE, "--id-claim", "sub", "-o", "json"])
    assert found(result) == (0, {"u-355b1b9c3c781cd2eef6300a18252307": "1234"})


def test_the_number_and_the_length_of_log_lines_are_limited(caplog, monkeypatch):
    monkeypatch.setattr(account_log, "MAX_ACCOUNTS", 2)
    log, long = AccountLog(), Account(issuer=PROGRAMS, claim="sub", value="\n" * 3000)
    with caplog.at_level(logging.INFO):
        for account in (ADA, ADA, long, ODD):
            log.record(account, now_ms=0)
        log.record(ADA, now_ms=REPEAT_INTERVAL_MS)
    assert [line.split()[1] for line in caplog.messages] == [ADA.agent_id, long.agent_id, ADA.agent_id]
    assert len(caplog.messages[1]) < 1200
