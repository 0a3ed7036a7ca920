"""The token and the CA of a client: their sources, their rotation, and the handling of denied requests."""

import asyncio
from types import SimpleNamespace
from typing import Any

import jwt
import pytest
from aiohttp import web

from agentworld_cli.suggestions import format_command
from agentworld_client.access import credential_lookup, credentials
from agentworld_client.access.credential_lookup import PREVIOUS_TOKEN_SECONDS, CredentialFile, CredentialLookup
from agentworld_client.access.credentials import Credentials, register_credentials
from agentworld_client.access.links import add_audiences, split_link
from agentworld_client.agent import commit
from agentworld_client.connection.exactly_once import error_results, may_be_committed
from agentworld_client.errors import GatewayError, OutcomeUnknown
from agentworld_client.gateway import GatewayClient
from agentworld_client.mcp import watch
from agentworld_client.submit import Agent
from agentworld_core.codec import encode
from agentworld_core.errors import InvalidField, Unauthenticated
from agentworld_core.messages import Actions
from agentworld_core.signing import Ed25519Signer
from agentworld_util.redaction import redact_urls
from tests.authority import Authority
from tests.unit.client.scripted import hang_up, refusal, scripted
from tests.unit.core.ledger.chains import Chain
from tests.unit.core.world.agents import register

pytestmark = pytest.mark.quick


OLD, NEW, OTHER = "old-0123456789abcdef", "new-0123456789abcdef", "other-0123456789abcdef"
URL = "https://aurora.example:8080"
OK = web.json_response({"status": "fine"})
REVOKED = refusal(401, "unauthenticated", retryable=False)
MISSING = web.json_response({"error": Unauthenticated("no token", reason="missing_token").as_dict()}, status=401)
TLS_REQUIRED = refusal(400, "tls_required", retryable=False)


def chosen(url: str = URL, **arguments: Any) -> Credentials:
    return next(CredentialLookup([url], **arguments).resolve(url)).credentials


@pytest.mark.parametrize(
    "text",
    [f"{NEW}\r\n", f"\ufeff{NEW}", f"Bearer {NEW}", f'"{NEW}"', f"'Authorization: bearer  {NEW}'", f'Bearer "{NEW}"\n'],
)
def test_a_pasted_token_is_accepted(text, tmp_path):
    (tmp_path / "token").write_text(text)
    assert chosen(token=text).token == chosen(token_file=tmp_path / "token").token == NEW


def test_a_player_token_may_be_long(tmp_path):
    token = "x" * 8000
    (tmp_path / "token").write_text(token)
    assert chosen(token=token).token == chosen(token_file=tmp_path / "token").token == token


@pytest.mark.parametrize("text", ["too-short", f"{NEW} {OLD}", f"{NEW}\n{OLD}", f"{NEW}é", "x" * 8001, "Bearer "])
def test_a_malformed_token_is_rejected_without_being_repeated(text, monkeypatch):
    monkeypatch.setenv("AGENTWORLD_TOKEN", text)
    with pytest.raises(InvalidField, match="AGENTWORLD_TOKEN: is not a valid token") as caught:
        chosen()
    assert text[:9] not in str(caught.value)


def test_arguments_precede_registered_credentials_and_the_environment(tmp_path, monkeypatch):
    monkeypatch.setattr(credentials, "_credentials_by_url", {})
    (tmp_path / "ca.crt").write_text(Authority().pem)
    monkeypatch.setenv("AGENTWORLD_CA_FILE", str(tmp_path / "ca.crt"))
    monkeypatch.setenv("AGENTWORLD_TOKEN", OLD)
    monkeypatch.setenv("AGENTWORLD_TOKEN_FILE", str(tmp_path / "missing"))
    assert chosen().token == OLD
    assert chosen(token=NEW).tls is chosen().tls is not None
    assert chosen(token="").token == ""
    assert chosen(credentials=Credentials()) == Credentials()
    registered = Credentials(token=OTHER, tls=Authority().client_context())
    register_credentials(URL, registered)
    assert chosen() == registered
    assert chosen(token=NEW) == Credentials(token=NEW, tls=registered.tls)
    with pytest.raises(TypeError, match="either credentials"):
        chosen(credentials=registered, token=NEW)


def test_a_share_link_and_a_password_do_not_get_the_token_of_the_environment(monkeypatch):
    monkeypatch.setenv("AGENTWORLD_TOKEN", NEW)
    assert chosen(f"{URL}/invite/secret").token == chosen("https://ada:pw@aurora.example").token == ""
    with pytest.raises(InvalidField, match="cannot be combined with USER:PASSWORD"):
        GatewayClient("https://ada:pw@aurora.example", token=NEW)


@pytest.mark.parametrize("ending", ["/#token={}", "#token={}", "/#300&token={}", "/invite/secret#token={}&45-300"])
async def test_the_token_of_a_link_is_sent_and_never_shown(ending, monkeypatch):
    monkeypatch.setenv("AGENTWORLD_TOKEN", OLD)
    async with scripted(OK) as gateway, GatewayClient(link := gateway.url + ending.format(NEW)) as client:
        await client.status()
    assert gateway.authorizations == [f"Bearer {NEW}"]
    assert gateway.requests[0][1].endswith("/v1/status")
    assert NEW not in client.url + repr(client) + redact_urls(link) + format_command("status", gateway=link)


@pytest.mark.parametrize("ending", ["#token={}.", "#token={}).", "#token%3D{}", "%23token%3d{}", "%23token={}"])
def test_a_ticket_survives_the_punctuation_and_the_escapes_of_a_chat(ending):
    ticket = "eyJhbGciOiJFZERTQSJ9.eyJzdWIiOiJhZGEifQ.c2lnbmF0dXJl-_"
    assert split_link(link := f"{URL}/{ending.format(ticket)}") == (f"{URL}/", ticket)
    assert ticket not in redact_urls(link)
    assert split_link(f"{URL}/#token={NEW}.")[1] == f"{NEW}.", "any other token may end with punctuation"


@pytest.mark.parametrize(
    "link", [f"{URL}/#token={NEW}%20x", f"{URL}/#token={NEW},{URL}/#token={OLD}", f"ftp://host/#token={NEW}"]
)
def test_an_unusable_link_is_rejected_without_its_token(link):
    with pytest.raises(InvalidField, match="gateway") as caught:
        GatewayClient(link)
    assert NEW not in str(caught.value)


async def test_a_poll_that_is_cut_after_a_long_wait_is_repeated_with_the_renewed_token(tmp_path, monkeypatch):
    path, loop = tmp_path / "token", asyncio.get_running_loop()
    path.write_text(OLD)

    async def expire(_: web.Request) -> web.Response:
        path.write_text(NEW)
        monkeypatch.setattr(loop, "time", lambda now=loop.time: now() + 25)
        return refusal(503, "not_available", retryable=True)

    world = web.json_response({"description": {}, "now_ms": 0})
    async with scripted(expire, REVOKED, world) as gateway, GatewayClient(gateway.url, token_file=path) as client:
        monkeypatch.setattr(credential_lookup, "RELOAD_SECONDS", 3600)
        await client.player_world(after=1, wait_s=30)
    assert gateway.authorizations == [f"Bearer {token}" for token in (OLD, OLD, NEW)]


@pytest.mark.parametrize(
    ("content", "problem"),
    [(None, "cannot read .*ca.crt: No such file"), (b"hello", "contains no certificate"), (b"0\x82\xff", "not in PEM")],
)
def test_an_unusable_ca_file_matters_only_for_https(content, problem, tmp_path, monkeypatch):
    if content is not None:
        (tmp_path / "ca.crt").write_bytes(content)
    monkeypatch.setenv("AGENTWORLD_CA_FILE", str(tmp_path / "ca.crt"))
    assert chosen("http://127.0.0.1:8080").tls is None
    with pytest.raises(InvalidField, match=f"AGENTWORLD_CA_FILE: .*{problem}"):
        chosen()


def test_a_token_in_place_of_a_path_is_not_repeated(monkeypatch):
    monkeypatch.setenv("AGENTWORLD_TOKEN_FILE", NEW)
    with pytest.raises(InvalidField, match="AGENTWORLD_TOKEN_FILE: cannot read the file"):
        chosen()


def test_a_watched_file_keeps_its_last_valid_content(tmp_path, caplog):
    path = tmp_path / "token"
    path.write_text(OLD)
    file = CredentialFile(path, lambda data, _: data.decode(), field="token_file", now=0)
    path.unlink()
    assert [file.content(1), file.content(2)] == [OLD, OLD]
    assert len(caplog.records) == 1
    path.write_text(NEW)
    assert [file.content(2.5), file.content(3)] == [OLD, NEW]
    assert [file.previous_content(4), file.previous_content(3 + PREVIOUS_TOKEN_SECONDS)] == [OLD, NEW]


def test_a_token_without_encryption_causes_one_warning(caplog):
    for url in ("http://localhost:1", "http://[::1]:1", URL, "http://warned.example", "http://warned.example"):
        chosen(url, token=NEW)
    chosen("http://anonymous.example")
    chosen("http://aurora-gateway.default.svc:8080", token=NEW)
    (message,) = caplog.messages
    assert "http://warned.example without encryption" in message


async def test_a_401_tries_the_new_and_then_the_previous_token_of_the_file(tmp_path, monkeypatch):
    monkeypatch.setattr(credential_lookup, "RELOAD_SECONDS", 3600)
    path = tmp_path / "token"
    path.write_text(OLD)
    async with (
        scripted(REVOKED, OK, REVOKED, OK, REVOKED) as gateway,
        GatewayClient(gateway.url, token_file=path, patience=3600) as client,
    ):
        path.write_text(NEW)
        await client.status()
        await client.status()  # this gateway has not loaded the new token yet
        with pytest.raises(GatewayError, match="unauthenticated"):
            await client.status()
    assert gateway.authorizations == [f"Bearer {token}" for token in (OLD, NEW, NEW, OLD, NEW, OLD, NEW)]


async def test_a_token_does_not_follow_a_redirect_to_another_origin():
    async with scripted(MISSING) as other:

        async def redirect(request: web.Request) -> web.Response:
            return web.Response(status=307, headers={"Location": other.url + request.path})

        async with scripted(redirect) as gateway, GatewayClient(gateway.url, token=NEW) as client:
            with pytest.raises(GatewayError, match=f"redirects to {other.url}"):
                await client.status()
    assert (gateway.authorizations, other.authorizations) == ([f"Bearer {NEW}"], [None])


@pytest.mark.parametrize("status", [401, 403])
async def test_the_denial_of_a_proxy_names_the_credentials_and_is_not_retried(status):
    page = web.Response(status=status, text="<html>no</html>", content_type="text/html")
    async with (
        scripted(page, worlds=[encode(Chain().genesis)]) as gateway,
        GatewayClient(gateway.url, patience=3600) as client,
    ):
        with pytest.raises(GatewayError, match=f"HTTP {status}.*AGENTWORLD_TOKEN"):
            await client.status()
        with pytest.raises(GatewayError, match=f"HTTP {status}.*AGENTWORLD_TOKEN"):
            await anext(client.events(1))
    assert len(gateway.requests) == 2


async def test_turning_tls_on_ends_the_retries_of_a_client_without_an_https_address():
    async with scripted(hang_up, TLS_REQUIRED) as gateway, GatewayClient(gateway.url, patience=3600) as client:
        with pytest.raises(GatewayError, match="serves only HTTPS; use https://"):
            await client.status()


async def test_a_denied_first_attempt_has_delivered_nothing():
    action = register("ada")
    async with scripted(REVOKED) as gateway, GatewayClient(gateway.url) as client:
        with pytest.raises(GatewayError) as caught:
            await commit(client, action)
    assert not may_be_committed(action)
    assert error_results([action], caught.value)[0]["error"]["code"] == "unauthenticated"


@pytest.mark.parametrize("denial", [REVOKED, refusal(403, "unauthorized", retryable=False), TLS_REQUIRED])
async def test_a_denied_retry_leaves_the_outcome_unknown(denial):
    action = register("ada")
    async with scripted(hang_up, denial) as gateway, GatewayClient(gateway.url) as client:
        with pytest.raises(OutcomeUnknown) as caught:
            await commit(client, action)
    assert isinstance(caught.value.__cause__, GatewayError)
    assert error_results([action], caught.value.__cause__)[0]["error"]["code"] == "outcome_unknown"


def test_the_new_token_is_tried_again_if_the_gateway_switches_to_it_between_two_attempts(tmp_path):
    path, url = tmp_path / "token", "https://world.example.com"
    path.write_text(OLD)
    lookup = CredentialLookup([url], token_file=path)
    assert [item.credentials.token for item in lookup.resolve(url)] == [OLD]
    path.write_text(NEW)
    assert [item.credentials.token for item in lookup.resolve(url)][-1] == NEW
    assert [item.credentials.token for item in lookup.resolve(url)] == [NEW, OLD, NEW]


def signed(**claims):
    return jwt.encode(claims, jwt.Key.from_secret("k" * 32))


def rejected():
    return web.json_response({"error": Unauthenticated("has expired", reason="invalid_token").as_dict()}, status=401)


@pytest.mark.parametrize("fingerprint", ["", "." + "f" * 43])
@pytest.mark.parametrize(
    ("token", "is_sent"),
    [
        (signed(aud="cup"), True),
        (signed(aud=[7, "account", "bots"]), True),
        (signed(aud="another world"), False),
        (signed(sub="cup"), False),
        ("eyJhbGciOiJFZERTQSJ9.a.b", False),
        (NEW, False),
    ],
    ids=["audience", "list", "other audience", "no audience", "damaged", "not a JWT"],
)
def test_a_share_link_gets_the_token_of_the_environment_only_if_it_names_its_audience(
    token, is_sent, fingerprint, monkeypatch
):
    monkeypatch.setenv("AGENTWORLD_TOKEN", token)
    link = f"{URL}/invite/secret{fingerprint}"
    assert chosen(add_audiences(link, ["cup", "bots"])).token == (token if is_sent else "")
    assert chosen(add_audiences(link, [])).token == ""


def test_a_share_link_does_not_get_the_previous_token_of_a_file_if_that_is_for_another_world(tmp_path, monkeypatch):
    monkeypatch.setenv("AGENTWORLD_TOKEN_FILE", str(path := tmp_path / "token"))
    path.write_text(signed(aud="another world"))
    lookup = CredentialLookup([link := add_audiences(f"{URL}/invite/secret", ["cup"])])
    assert next(lookup.resolve(link)).credentials.token == ""
    path.write_text(signed(aud="cup"))
    assert {each.credentials.token for each in lookup.resolve(link)} == {"", signed(aud="cup")}


async def test_a_running_client_waits_for_the_late_renewal_of_an_expired_token(tmp_path):
    (path := tmp_path / "token").write_text(signed(exp=1))

    async def renew(_):
        path.write_text(NEW)
        return rejected()

    script = (rejected(), OK, rejected(), renew, OK)
    async with scripted(*script) as gateway, GatewayClient(gateway.url, token_file=path) as client:
        with pytest.raises(GatewayError, match="has expired"):
            await client.status()  # a command with a stale token file must fail at once
        await client.status()
        await client.status()
    assert gateway.authorizations[-1] == f"Bearer {NEW}"


def three_actions():
    ada = Agent(Ed25519Signer(bytes(32)), world_id="aurora", actor_id="ada")
    return [ada.act("job.run", {}) for _ in range(3)]


async def test_concurrent_actions_wait_together_for_a_late_renewal(tmp_path):
    (path := tmp_path / "token").write_text(signed(exp=1))
    actions = three_actions()
    receipts = [{"action_id": action.action_id, "status": "committed", "ok": True} for action in actions]

    async def renew(_):
        path.write_text(NEW)
        return rejected()

    async def accept(request):
        assert await request.read() == encode(Actions(tuple(actions)))
        return web.json_response({"results": receipts})

    async with (
        scripted(OK, rejected(), renew, accept) as gateway,
        GatewayClient(gateway.url, token_file=path) as client,
    ):
        await client.status()
        assert await asyncio.gather(*(commit(client, action) for action in actions)) == receipts
    assert gateway.authorizations[-1] == f"Bearer {NEW}"


async def test_concurrent_actions_give_up_together_if_a_token_is_not_renewed(tmp_path):
    (path := tmp_path / "token").write_text(signed(exp=1))
    script = (OK, rejected(), rejected(), rejected())
    async with scripted(*script) as gateway, GatewayClient(gateway.url, token_file=path, patience=0) as client:
        await client.status()
        errors = await asyncio.gather(*(commit(client, action) for action in three_actions()), return_exceptions=True)
    assert [error.code for error in errors] == ["unauthenticated"] * 3
    assert len(gateway.authorizations) == 2  # with a request of its own, each action would start a new wait


@pytest.mark.parametrize(("source", "last_error"), [("token_file", "unauthorized"), ("token", "unauthenticated")])
async def test_an_mcp_server_outlasts_a_rejected_token_only_if_it_comes_from_a_file(
    source, last_error, tmp_path, monkeypatch
):
    monkeypatch.setattr(watch, "MAX_BACKOFF_SECONDS", 0)
    (path := tmp_path / "token").write_text(OLD)
    arguments = {source: path if source == "token_file" else OLD}
    script = (rejected(), rejected(), refusal(403, "unauthorized", retryable=False))
    async with scripted(*script) as gateway, GatewayClient(gateway.url, **arguments) as client:
        world = watch.WorldWatch([SimpleNamespace(id="ada", client=client)])
        world.players.clear()
        with pytest.raises(GatewayError) as caught:
            await world.follow(lambda: asyncio.sleep(0))
    assert caught.value.code == last_error


@pytest.mark.parametrize(
    ("variable", "url", "is_sent"),
    [
        ("", URL, True),
        (f"https://b.example, {URL}/", URL, True),
        ("https://Aurora.example", "https://aurora.example:443", True),
        ("localhost:8080", "http://127.0.0.1:8080", True),
        ("http://aurora.example:8080", URL, True),
        (URL, "http://aurora.example:8080", False),
        (URL, "https://aurora.example:8081", False),
        (URL, "https://borealis.example:8080", False),
        (f"{URL}/aurora", f"{URL}/borealis", False),
        ("http://127.0.0.1:8080", "http://127.0.0.2:8080", False),
        ("not an address", URL, False),
    ],
)
def test_the_token_of_the_environment_goes_only_to_its_gateway(variable, url, is_sent, monkeypatch):
    monkeypatch.setenv("AGENTWORLD_GATEWAY", variable)
    monkeypatch.setenv("AGENTWORLD_TOKEN", NEW)
    assert chosen(url).token == (NEW if is_sent else "")
    assert chosen(url, token=OTHER).token == OTHER
