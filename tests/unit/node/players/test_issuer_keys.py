"""The keys of an issuer are refreshed, kept through an outage, and fetched within limits."""

import asyncio
import dataclasses
import json

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from agentworld_client.nodes.status import ISSUER_PENDING
from agentworld_core.access import MAX_KEY_SET_BYTES, PlayerRules
from agentworld_core.manifests.access_spec import IssuerSpec
from agentworld_node.players import issuer_keys
from agentworld_node.players.issuer_keys import KEY_LIFETIME_MS, MIN_FETCH_INTERVAL_MS, REFRESH_INTERVAL_MS, IssuerKeys
from tests.signing_keys import IssuerKey
from tests.waiting import eventually

pytestmark = pytest.mark.real_time


class Issuer:
    """An issuer on loopback, and a node's cache of its keys, with a clock that only the test advances."""

    def __init__(self):
        self.key, self.now_ms, self.fetches = IssuerKey(), 0, 0
        self.discovery, self.respond = {}, lambda: web.json_response({"keys": [self.key.jwk()]})
        self.rules, self.is_stalled, self.may_continue = None, asyncio.Event(), asyncio.Event()
        self.cache = IssuerKeys(lambda: self.rules, clock_ms=lambda: self.now_ms)

    def trust(self, url):
        self.url = url
        self.rules = PlayerRules(issuer=url, audience="game", claims={"sub": "*"}, world_name="aurora")

    async def handle(self, request):
        if request.path == "/realm/.well-known/openid-configuration":
            self.fetches += 1
            return web.json_response({"issuer": self.url, "jwks_uri": f"{self.url}keys", **self.discovery})
        if request.path.startswith("/realm/slow"):
            self.is_stalled.set()
            await self.may_continue.wait()
            return web.Response(status=504)
        return self.respond()

    @property
    def key_ids(self):
        return [key.key_id for key in self.cache.keys]


@pytest.fixture
async def issuer(monkeypatch):
    monkeypatch.setattr(issuer_keys, "POLL_SECONDS", 0.005)
    issuer, app = Issuer(), web.Application()
    app.router.add_get("/{path:.*}", issuer.handle)
    async with TestServer(app, host="127.0.0.1") as server:
        issuer.trust(f"http://127.0.0.1:{server.port}/realm/")
        assert issuer.cache.problem == ISSUER_PENDING
        task = asyncio.create_task(issuer.cache.run())
        await eventually(lambda: issuer.cache.keys, "the first fetch")
        yield issuer
        task.cancel()
        await asyncio.wait([task])


async def test_a_withdrawn_key_is_dropped_without_any_request(issuer):
    issuer.key = IssuerKey()
    issuer.now_ms += REFRESH_INTERVAL_MS
    await eventually(lambda: issuer.key_ids == [issuer.key.key_id], "the refresh")
    assert (issuer.fetches, issuer.cache.problem) == (2, "")


async def test_many_tokens_with_unknown_keys_cause_one_fetch_and_their_number_is_limited(issuer, monkeypatch):
    monkeypatch.setattr(issuer_keys, "MAX_WAITING_REQUESTS", 50)
    waiting = [asyncio.create_task(issuer.cache.refresh(issuer.url)) for _ in range(51)]
    assert await waiting.pop() is False
    assert issuer.fetches == 1
    issuer.now_ms += MIN_FETCH_INTERVAL_MS
    assert all(await asyncio.gather(*waiting))
    assert issuer.fetches == 2


async def test_keys_outlast_an_outage_for_a_day(issuer):
    working, issuer.respond = issuer.respond, lambda: web.Response(status=502)
    issuer.now_ms = KEY_LIFETIME_MS - 1
    await eventually(lambda: issuer.cache.problem, "the failure")
    assert issuer.key_ids == [issuer.key.key_id]
    issuer.now_ms += 1
    assert issuer.key_ids == []
    assert issuer.cache.problem.endswith("returned HTTP 502. None of its tokens is accepted")
    issuer.respond = working
    issuer.now_ms += MIN_FETCH_INTERVAL_MS
    await eventually(lambda: issuer.cache.keys and not issuer.cache.problem, "the recovery")


@pytest.mark.parametrize("keys", [[], [IssuerKey().jwk() | {"use": "enc"}]], ids=["empty", "encryption"])
async def test_a_set_without_signing_keys_withdraws_all_keys(issuer, keys):
    issuer.respond = lambda: web.json_response({"keys": keys})
    issuer.now_ms += MIN_FETCH_INTERVAL_MS
    assert await issuer.cache.refresh(issuer.url)
    assert issuer.key_ids == []
    assert "its key set has no signing key" in issuer.cache.problem


@pytest.mark.quick
async def test_an_issuer_that_hangs_or_fails_affects_no_other(issuer, monkeypatch):
    monkeypatch.setattr(issuer_keys, "MAX_WAITING_REQUESTS", 3)
    slow, cluster, cluster_key, keys = f"{issuer.url}slow", f"{issuer.url}cluster", IssuerKey(), issuer.cache.keys
    issuer.rules = dataclasses.replace(
        issuer.rules,
        issuers=tuple(IssuerSpec(issuer=url, audience="game", claims={"sub": ("*",)}) for url in (slow, cluster)),
        key_sets={cluster: json.dumps({"keys": [cluster_key.jwk()]})},
    )
    assert issuer.cache.keys == keys
    waiting = asyncio.create_task(issuer.cache.refresh(slow))
    await issuer.is_stalled.wait()
    assert not await issuer.cache.refresh(slow)
    issuer.key = IssuerKey()
    issuer.now_ms += MIN_FETCH_INTERVAL_MS
    assert await issuer.cache.refresh(issuer.url)
    key_ids = [[key.key_id for key in issuer.cache.keys_of(url)] for url in (issuer.url, slow, cluster)]
    assert key_ids == [[issuer.key.key_id], [], [cluster_key.key_id]]
    assert (waiting.done(), issuer.cache.problem) == (False, ISSUER_PENDING)

    issuer.may_continue.set()
    assert not await waiting
    assert issuer.cache.problem.startswith(f"{slow}: ")
    issuer.rules = dataclasses.replace(issuer.rules, issuers=())
    assert (issuer.key_ids, issuer.cache.problem) == ([issuer.key.key_id], "")


async def test_the_keys_of_a_former_issuer_verify_nothing(issuer):
    issuer.rules = dataclasses.replace(issuer.rules, issuer=f"{issuer.url}other")
    assert issuer.key_ids == []
    await eventually(lambda: "is not an OpenID Connect discovery document" in issuer.cache.problem, "the failure")
    assert issuer.key_ids == []


async def test_keys_in_the_policy_replace_the_fetch_and_do_not_expire(issuer):
    key = IssuerKey()
    issuer.rules = dataclasses.replace(issuer.rules, issuer_keys=json.dumps({"keys": [key.jwk()]}))
    assert await issuer.cache.refresh(issuer.url)
    issuer.now_ms += 2 * KEY_LIFETIME_MS
    assert (issuer.key_ids, issuer.fetches) == ([key.key_id], 1)


@pytest.mark.parametrize(
    ("discovery", "response", "problem"),
    [
        ({"issuer": "https://other.invalid"}, {}, "it calls itself 'https://other.invalid'; use exactly that text"),
        ({"jwks_uri": "http://keys.invalid/"}, {}, "is not an HTTPS URL"),
        ({"jwks_uri": 7}, {}, "is not an HTTPS URL"),
        ({}, {"status": 302, "headers": {"Location": "/elsewhere"}}, "returned HTTP 302"),
        ({}, {"body": b" " * (MAX_KEY_SET_BYTES + 1)}, "returned more than"),
        ({}, {"body": b"<html>"}, "its key set is not a JSON Web Key Set"),
        ({}, {"body": b'{"keys": "none"}'}, "its key set is not a JSON Web Key Set"),
        ({"issuer": "https://login.invalid/{tenantid}/v2.0"}, {}, "name each single tenant as an issuer"),
    ],
    ids=["issuer", "plain", "number", "redirect", "size", "html", "text", "tenants"],
)
async def test_a_bad_answer_is_reported_and_keeps_the_cached_keys(issuer, discovery, response, problem):
    issuer.discovery, issuer.respond = discovery, lambda: web.Response(**response)
    issuer.now_ms += MIN_FETCH_INTERVAL_MS
    assert not await issuer.cache.refresh(issuer.url)
    assert problem in issuer.cache.problem
    assert issuer.key_ids == [issuer.key.key_id]
