"""The gateway client: retries, response validation, event streams, submissions and error messages."""

import asyncio
import json
from dataclasses import replace
from typing import Any
from urllib.parse import unquote

import pytest
from aiohttp import web

from agentworld_client import submit as submit_module
from agentworld_client.audit import id_search
from agentworld_client.errors import GatewayError, GatewayUnreachable
from agentworld_client.events import EventFilter
from agentworld_client.gateway import GatewayClient
from agentworld_client.nodes.startup import Startup
from agentworld_client.submit import Agent, submit_all
from agentworld_core.codec import decode, encode
from agentworld_core.errors import AgentWorldError, HashMismatch, InvalidField, WrongWorld
from agentworld_core.hashing import content_id
from agentworld_core.messages import ActionEnvelope, Actions, Blocks
from tests.unit.client.scripted import hang_up, refusal, scripted
from tests.unit.core.ledger.chains import Chain, make_head
from tests.unit.core.world.agents import action, register, signer

OK = web.json_response({"status": "fine"})


def results_of(*actions: ActionEnvelope) -> web.Response:
    return web.json_response({"results": [pooled(action) for action in actions]})


def pooled(action: ActionEnvelope) -> dict[str, Any]:
    return {"action_id": action.action_id, "status": "pooled"}


def later(retry_after_ms: object) -> dict[str, Any]:
    error = {"code": "rate_limited", "message": "too fast", "retryable": True, "retry_after_ms": retry_after_ms}
    return {"error": error}


async def status_error(*answers: Any, **options: Any) -> tuple[GatewayError, int]:
    """Return the error of a request for the status, and the number of attempts."""
    async with scripted(*answers) as gateway, GatewayClient(gateway.url, **options) as client:
        with pytest.raises(GatewayError) as caught:
            await client.status()
    return caught.value, len(gateway.requests)


class TestRetries:
    async def test_transient_errors_are_retried(self):
        busy = refusal(503, "busy", retryable=True)
        answers = (busy, hang_up, web.Response(status=502, body=b"bad gateway"), OK)
        async with scripted(*answers) as gateway, GatewayClient(gateway.url) as client:
            assert await client.status() == {"status": "fine"}
        assert len(gateway.requests) == 4

    @pytest.mark.parametrize("is_stalled", [False, True])
    async def test_a_starting_node_counts_as_unreachable(self, is_stalled):
        """A program needs only one handler for a node that is down and for one that is not ready yet."""
        startup = Startup("copying blobs, 40%", is_stalled=is_stalled)
        answers = [web.json_response({"error": startup.to_error().as_dict()}, status=503) for _ in range(2)]
        async with scripted(*answers, OK) as gateway, GatewayClient(gateway.url, patience=0) as client:
            with pytest.raises(GatewayUnreachable) as caught:
                await client.status()
            assert Startup.from_error(caught.value) == startup
            client.patience = 60
            assert await client.status() == {"status": "fine"}

    @pytest.mark.parametrize(("count", "size"), [(2, 1), (50, 15_000)])
    async def test_retried_submission_has_an_identical_body(self, count, size):
        actions = [action("ada", "object.create", {"object_id": f"o{n}", "data": "x" * size}, n) for n in range(count)]
        async with scripted(hang_up, results_of(*actions)) as gateway, GatewayClient(gateway.url) as client:
            assert [item["status"] for item in await client.submit(actions)] == ["pooled"] * count
        assert [body for _, _, body in gateway.requests] == [encode(Actions(tuple(actions)))] * 2

    async def test_non_retryable_error_is_not_retried(self):
        error, attempts = await status_error(refusal(400, "invalid_field", retryable=False), OK)
        assert (error.code, error.status, error.field, error.remedy) == ("invalid_field", 400, "f", "r")
        assert (error.retryable, attempts) == (False, 1)

    async def test_retry_waits_for_retry_after_ms(self):
        times: list[float] = []

        async def answer(_: web.Request) -> web.StreamResponse:
            times.append(asyncio.get_running_loop().time())
            return web.json_response(later(300), status=429) if len(times) == 1 else OK

        async with scripted(answer) as gateway, GatewayClient(gateway.url) as client:
            assert await client.status() == {"status": "fine"}
        assert times[1] - times[0] >= 0.3

    @pytest.mark.parametrize(
        "headers",
        [
            {"Retry-After": "1"},
            {"Retry-After": "Thu, 01 Jan 2026 00:00:01 GMT", "Date": "Thu, 01 Jan 2026 00:00:00 GMT"},
        ],
        ids=["seconds", "date"],
    )
    async def test_retry_after_header_of_a_proxy_is_parsed(self, headers, text_snapshot):
        async def answer(_: web.Request) -> web.StreamResponse:
            return web.Response(status=429, text="<html>Too many</html>", content_type="text/html", headers=headers)

        async with scripted(answer) as gateway, GatewayClient(gateway.url, patience=0) as client:
            with pytest.raises(GatewayError) as caught:
                await client.status()
            assert str(caught.value) == text_snapshot
        assert (caught.value.retryable, caught.value.retry_after_ms) == (True, 1000)

    async def test_retry_delay_longer_than_the_timeout_fails_immediately(self):
        error, attempts = await status_error(web.json_response(later(60_000), status=429), patience=30)
        assert error.retry_after_ms == error.as_dict()["retry_after_ms"] == 60_000
        assert ("too fast" in str(error), attempts) == (True, 1)

    @pytest.mark.parametrize("value", [-1, 0, True, 1.5, "1", None, {}, pytest.param(10**400, id="huge")])
    async def test_invalid_retry_after_ms_is_ignored(self, value):
        results = web.json_response({"results": [later(value)]})
        async with scripted(results) as gateway, GatewayClient(gateway.url, patience=5) as client:
            assert await client.submit([register("ada")]) == [later(value)]
        error, _ = await status_error(web.json_response(later(value), status=429), patience=0)
        assert error.retry_after_ms == 0

    async def test_retries_stop_at_the_timeout(self):
        error, attempts = await status_error(refusal(503, "busy", retryable=True), patience=1)
        assert "busy" in str(error)
        assert attempts >= 2

    async def test_unreachable_or_malformed_address_is_named_in_the_error(self, silent_address):
        async with GatewayClient(f"http://{silent_address}", patience=0) as client:
            with pytest.raises(GatewayUnreachable, match=silent_address) as caught:
                await client.head()
        assert caught.value.remedy
        with pytest.raises(InvalidField, match=r"'no address'.*http://127\.0\.0\.1:8080"):
            GatewayClient("no address")

    async def test_use_outside_a_context_manager_raises(self, silent_address):
        with pytest.raises(RuntimeError, match="context manager"):
            await GatewayClient(f"http://{silent_address}").status()


class TestResponses:
    async def ask(self, answer: web.Response, method: str, *arguments: Any, **options: Any) -> Any:
        async with scripted(answer) as gateway, GatewayClient(gateway.url, patience=0) as client:
            return await getattr(client, method)(*arguments, **options)

    async def test_messages_are_decoded_and_checked(self):
        chain = Chain()
        chain.commit(register("ada"))
        head = make_head(chain.bundles[0])
        assert await self.ask(web.Response(body=encode(head)), "head") == head
        assert await self.ask(web.Response(body=encode(chain.genesis)), "genesis") == chain.genesis
        blocks = web.Response(body=encode(Blocks(tuple(chain.bundles))))
        assert await self.ask(blocks, "blocks", 1, limit=64) == tuple(chain.bundles)
        assert await self.ask(web.Response(body=b"bytes"), "blob", content_id(b"bytes")) == b"bytes"
        assert await self.ask(web.Response(body=encode(chain.genesis.directory)), "directory") == (
            chain.genesis.directory
        )

    async def test_head_is_none_before_the_first_block(self):
        assert await self.ask(refusal(404, "not_found", retryable=False), "head") is None

    @pytest.mark.parametrize("call", [("drafts",), ("snapshot_before", 5)])
    async def test_a_missing_route_is_an_error_and_not_an_answer(self, call):
        with pytest.raises(GatewayError) as caught:
            await self.ask(refusal(404, "not_found", retryable=False), *call)
        assert caught.value.code == "not_found"

    @pytest.mark.parametrize(
        ("field", "read"),
        [
            ("limit", lambda client: client.state_entries("")),
            ("row", lambda client: client._list_events(EventFilter(row="town/players/ada"), 1, 2)),
            ("to", lambda client: anext(client.events(1, to=2))),
            ("id", lambda client: id_search._complete_id(client, id_search.ACTION, "abcdef12")),
        ],
    )
    async def test_a_refused_parameter_is_not_left_out_in_a_second_request(self, field, read):
        error = {"code": "invalid_field", "reason": "invalid_field", "message": "is refused", "field": field}
        answer = web.json_response({"error": error}, status=400)
        async with (
            scripted(answer, worlds=[encode(Chain().genesis)]) as gateway,
            GatewayClient(gateway.url, patience=0) as client,
        ):
            with pytest.raises(GatewayError, match=f"{field}: is refused"):
                await read(client)
        assert len(gateway.requests) == 1

    async def test_missing_state_key_returns_found_false(self):
        answer = await self.ask(refusal(404, "not_found", retryable=False), "state", "agent/eve")
        assert answer == {"key": "agent/eve", "found": False}

    async def test_state_keys_are_url_encoded(self):
        async with scripted(OK) as gateway, GatewayClient(gateway.url) as client:
            await client.state("agent/a?proof=1#x y%2f", proof=True)
        path, _, query = gateway.requests[0][1].partition("?")
        assert (unquote(path), query) == ("/v1/state/agent/a?proof=1#x y%2f", "proof=1")

    async def test_blob_with_the_wrong_hash_is_rejected(self):
        with pytest.raises(HashMismatch):
            await self.ask(web.Response(body=b"other"), "blob", content_id(b"bytes"))

    @pytest.mark.parametrize("method", ["head", "genesis", "blocks", "directory"])
    async def test_undecodable_response_raises_a_typed_error(self, method):
        with pytest.raises(AgentWorldError):
            await self.ask(web.Response(body=b"garbage"), method, *([1] if method == "blocks" else []))

    @pytest.mark.parametrize("body", [b"", b"garbage", b"[1, 2]", b"3", b"\xff"])
    async def test_response_that_is_not_a_json_object_raises_a_typed_error(self, body):
        for method in ("status", "receipt"):
            with pytest.raises(GatewayError, match="JSON") as caught:
                await self.ask(web.Response(body=body), method, *(["a" * 64] if method == "receipt" else []))
            assert caught.value.code == "bad_answer"

    @pytest.mark.parametrize("body", [b"{}", b'{"results": 3}', b'{"results": []}'])
    async def test_receipt_count_must_match_the_action_count(self, body, text_snapshot):
        with pytest.raises(GatewayError) as caught:
            await self.ask(web.Response(body=body), "submit", [register("ada")])
        assert str(caught.value) == text_snapshot

    async def test_receipts_must_be_objects(self, text_snapshot):
        with pytest.raises(GatewayError) as caught:
            await self.ask(web.Response(body=b'{"results": [3]}'), "submit", [register("ada")])
        assert str(caught.value) == text_snapshot

    @pytest.mark.parametrize("body", [b"", b"<html>", b'{"error": 3}', b'{"error": {}}', b"[]"])
    async def test_error_response_in_an_unknown_format_raises_gateway_error(self, body):
        with pytest.raises(GatewayError) as caught:
            await self.ask(web.Response(status=418, body=body), "status")
        assert caught.value.status == 418

    async def test_response_over_the_size_limit_is_rejected(self, text_snapshot):
        endless = web.Response(body=bytes(100_000))
        async with (
            scripted(endless) as gateway,
            GatewayClient(gateway.url, max_answer_bytes=1000, patience=0) as client,
        ):
            with pytest.raises(GatewayError) as caught:
                await client.blob("a" * 64)
            assert str(caught.value) == text_snapshot

    async def test_following_redirects_can_be_disabled(self):
        async def answer(request: web.Request) -> web.StreamResponse:
            if request.path == "/moved":
                return web.json_response({"status": "fine"})
            return web.Response(status=307, headers={"Location": "/moved"})

        async with scripted(answer) as gateway:
            async with GatewayClient(gateway.url, patience=0) as client:
                assert await client.status() == {"status": "fine"}
            gateway.requests.clear()
            async with GatewayClient(gateway.url, patience=0, follow_redirects=False) as client:
                with pytest.raises(GatewayError) as caught:
                    await client.status()
        assert caught.value.status == 307
        assert [path for _, path, _ in gateway.requests] == ["/v1/status"]


def blocks(*heights: int, **more: object) -> web.Response:
    lines = [f"id: {height}\nevent: block\ndata: {json.dumps({'height': height, **more})}\n\n" for height in heights]
    return web.Response(body=b": alive\n\n" + "".join(lines).encode() + b"data: {")


def hashed(*heights: int, block_hash: str = "hash") -> web.Response:
    """Return the stream of a gateway that already has these blocks, so that no keepalive precedes them."""
    found = blocks(*heights, block_hash=block_hash).body
    assert isinstance(found, bytes)
    return web.Response(body=found.removeprefix(b": alive\n\n"))


async def heights(client: GatewayClient, last: int, start: int | None = None) -> list[int]:
    """Follow the event stream up to the height ``last``, and return the heights received."""
    found: list[int] = []
    async for document in client.events(start):
        found.append(document["height"])
        if found[-1] == last:
            break
    return found


WORLD = [encode(Chain().genesis)]


class TestEvents:
    async def test_stream_resumes_after_a_disconnect_and_yields_each_block_once(self):
        answers = (blocks(3, 4), hang_up, refusal(503, "busy", retryable=True), blocks(4, 5), blocks(6))
        async with scripted(*answers, worlds=WORLD) as gateway, GatewayClient(gateway.url) as client:
            assert await heights(client, 6, start=3) == [3, 4, 5, 6]
        assert gateway.requests[-1][1] == "/v1/events?from=6"

    async def test_reconnects_and_failovers_are_logged(self, caplog, text_snapshot):
        async with (
            scripted(hashed(3), hashed(3, 4), hang_up, worlds=WORLD) as first,
            scripted(hashed(4, 5), worlds=WORLD) as second,
            GatewayClient(f"{first.url},{first.url},{second.url}") as client,
        ):
            assert await heights(client, 5, start=3) == [3, 4, 5]
        said = [record.message for record in caplog.records]
        assert [text.replace(first.url, "FIRST").replace(second.url, "SECOND") for text in said[1::2]] == text_snapshot
        assert [text.partition(":")[0] for text in said[::2]] == text_snapshot

    async def test_outage_is_logged_once_for_all_streams_of_a_client(self, caplog):
        async with scripted(*[hang_up] * 200, worlds=WORLD) as gateway, GatewayClient(gateway.url) as client:
            ends = await asyncio.gather(
                *(anext(client.events(3, patience=0.3)) for _ in range(3)), return_exceptions=True
            )
        assert [type(end) for end in ends] == [GatewayUnreachable] * 3
        assert len(caplog.records) == 1

    async def test_gateway_that_lags_or_serves_another_world_is_skipped(self, caplog, text_snapshot):
        alive = web.Response(body=b": alive\n\n")
        other = [encode(replace(Chain().genesis, world_id="boreal"))]
        async with (
            scripted(hashed(3, 4), hang_up, worlds=WORLD) as first,
            scripted(alive, worlds=WORLD) as behind,
            scripted(hashed(4, 5), worlds=other) as wrong,
            scripted(hashed(4, 5), worlds=WORLD) as last,
            GatewayClient(",".join(one.url for one in (first, behind, wrong, last))) as client,
        ):
            assert await heights(client, 5, start=3) == [3, 4, 5]
            assert wrong.requests == []
        for skipped in (behind, wrong):
            assert next(text for text in caplog.messages if skipped.url in text) == text_snapshot

    async def test_conflicting_block_at_a_known_height_is_an_error(self, text_snapshot):
        async def other_history(request: web.Request) -> web.Response:
            return hashed(*range(int(request.query["from"]), 5), block_hash="other")

        async with scripted(hashed(3), other_history, worlds=WORLD) as gateway, GatewayClient(gateway.url) as client:
            with pytest.raises(WrongWorld) as caught:
                await heights(client, 4, start=3)
            assert str(caught.value) == text_snapshot

    async def test_gap_in_heights_is_an_error(self, text_snapshot):
        async with scripted(blocks(3, 5), worlds=WORLD) as gateway, GatewayClient(gateway.url) as client:
            with pytest.raises(GatewayError) as caught:
                await heights(client, 5, start=3)
            assert str(caught.value) == text_snapshot

    async def test_filtered_stream_resumes_after_skipped_blocks_and_can_filter_locally(self):
        def block(height: int, *kinds: str) -> bytes:
            events = [{"event_id": 1, "tick": 1, "kind": kind, "payload": {}, "caused_by": ""} for kind in kinds]
            return f"id: {height}\nevent: block\ndata: {json.dumps({'height': height, 'events': events})}\n\n".encode()

        first = web.Response(body=block(5, "a.b") + b": alive\nid: 9\n\n")
        all_of_them = web.Response(body=block(10, "c") + block(11, "a.b", "c"))
        async with (
            scripted(first, all_of_them, worlds=WORLD) as gateway,
            GatewayClient(gateway.url) as client,
        ):
            found = client.events(3, wanted=EventFilter(("a.*",)))
            blocks = [await anext(found), await anext(found)]
        assert [(item["height"], len(item["events"])) for item in blocks] == [(5, 1), (11, 1)]
        paths = ["/v1/events?from=3&kind=a.*", "/v1/events?from=10&kind=a.*"]
        assert [path for _, path, _ in gateway.requests] == paths

    async def test_stream_gives_up_after_its_own_timeout(self):
        async with scripted(blocks(3), hang_up, worlds=WORLD) as gateway, GatewayClient(gateway.url) as client:
            events = client.events(3, patience=0.3)
            assert (await anext(events))["height"] == 3
            with pytest.raises(GatewayUnreachable):
                await anext(events)
            assert len(gateway.requests) >= 2

    async def test_without_a_start_no_block_is_lost_when_the_first_connection_ends(self):
        chain = Chain()
        chain.commit(register("ada"))
        head = web.Response(body=encode(make_head(chain.bundles[0])))
        async with scripted(head, hang_up, blocks(2, 3), worlds=WORLD) as gateway, GatewayClient(gateway.url) as client:
            assert await heights(client, 3) == [2, 3]

    async def test_large_event_document_is_accepted(self):
        async with (
            scripted(blocks(3, events=["x" * 2_000_000]), worlds=WORLD) as gateway,
            GatewayClient(gateway.url) as client,
        ):
            assert await heights(client, 3, start=3) == [3]

    async def test_closed_stream_raises_when_retries_are_disabled(self, text_snapshot):
        async with scripted(blocks(3), worlds=WORLD) as gateway, GatewayClient(gateway.url, patience=0) as client:
            with pytest.raises(GatewayUnreachable) as caught:
                await heights(client, 4, start=3)
            assert str(caught.value) == text_snapshot

    async def test_changed_genesis_after_a_reconnect_is_an_error(self, text_snapshot):
        genesis = Chain().genesis
        worlds = [encode(one) for one in (genesis, replace(genesis, world_id="boreal"))]
        async with scripted(blocks(3), worlds=worlds) as gateway, GatewayClient(gateway.url) as client:
            with pytest.raises(WrongWorld) as caught:
                await heights(client, 4, start=3)
            assert str(caught.value) == text_snapshot

    @pytest.mark.parametrize("body", [b"data: garbage\n", b"data: {}\n", b'data: {"height": "3"}\n', b"data: []\n"])
    async def test_malformed_event_document_is_an_error(self, body):
        async with scripted(web.Response(body=body), worlds=WORLD) as gateway, GatewayClient(gateway.url) as client:
            with pytest.raises(GatewayError):
                await heights(client, 3, start=3)

    async def test_line_over_the_size_limit_is_an_error(self, text_snapshot):
        endless = web.Response(body=b"data: " + b"x" * 100_000)
        async with (
            scripted(endless, worlds=WORLD) as gateway,
            GatewayClient(gateway.url, max_answer_bytes=50_000) as client,
        ):
            with pytest.raises(GatewayError) as caught:
                await heights(client, 3, start=3)
            assert str(caught.value) == text_snapshot


class TestSubmitting:
    async def test_agent_never_reuses_a_nonce_even_after_a_restart(self):
        clock = 1_700_000_000_000_000_000

        def agent() -> Agent:
            return Agent(signer("ada"), world_id="aurora", actor_id="ada", clock=lambda: clock)

        first, second = agent(), agent()
        nonces = [first.act("agent.move", {"to": [n, n]}).nonce for n in range(100)]
        assert nonces == sorted(set(nonces))
        clock += 1_000_000
        second = agent()
        assert second.act("agent.move", {"to": [0, 0]}).nonce > nonces[-1]

    async def test_submit_all_splits_requests_by_action_count_and_size(self, monkeypatch):
        monkeypatch.setattr(submit_module, "SUBMIT_CHUNK", 10)

        async def answer(request: web.Request) -> web.StreamResponse:
            actions = decode(Actions, await request.read()).actions
            return results_of(*actions)

        small = [action("ada", "agent.move", {"to": [n, n]}, n) for n in range(25)]
        large = [action("bob", "object.create", {"object_id": f"o{n}", "data": "x" * 16_000}, n) for n in range(5)]
        async with scripted(answer) as gateway, GatewayClient(gateway.url) as client:
            receipts = await submit_all(client, small)
            assert [receipt["action_id"] for receipt in receipts] == [one.action_id for one in small]
            assert len(gateway.requests) == 3
            monkeypatch.setattr(submit_module, "SUBMIT_BYTES", 40_000)
            await submit_all(client, large)
            assert len(gateway.requests) == 6
            assert await submit_all(client, []) == []

    async def test_submit_all_fits_the_one_mebibyte_body_limit_of_a_proxy(self, text_snapshot):
        async def answer(request: web.Request) -> web.StreamResponse:
            body = await request.read()
            if len(body) > 2**20:
                return web.Response(status=413, text="<html>Request Entity Too Large</html>", content_type="text/html")
            return results_of(*decode(Actions, body).actions)

        large = [action("bob", "object.create", {"object_id": f"o{n}", "data": "x" * 7_000}, n) for n in range(256)]
        async with scripted(answer) as gateway, GatewayClient(gateway.url) as client:
            assert len(await submit_all(client, large)) == 256
            with pytest.raises(GatewayError) as caught:
                await client.submit(large)
            assert str(caught.value) == text_snapshot

    async def test_an_authenticating_proxy_is_reported_without_the_password(self):
        async with (
            scripted(web.Response(status=401, text="Authorization Required")) as gateway,
            GatewayClient(gateway.url.replace("//", "//ada:sesame@")) as client,
        ):
            with pytest.raises(GatewayError, match="credentials") as caught:
                await client.status()
        assert caught.value.code == "not_a_gateway"
        assert "sesame" not in str(caught.value)

    async def test_earlier_receipts_are_kept_when_a_later_request_fails(self, monkeypatch):
        monkeypatch.setattr(submit_module, "SUBMIT_CHUNK", 2)
        answers = (results_of(*ACTIONS[:2]), hang_up)
        async with scripted(*answers) as gateway, GatewayClient(gateway.url, patience=0) as client:
            receipts = await submit_all(client, ACTIONS)
        assert receipts[:2] == [pooled(one) for one in ACTIONS[:2]]
        assert [(one["action_id"], one["error"]["code"]) for one in receipts[2:]] == [
            (one.action_id, "gateway_unreachable") for one in ACTIONS[2:]
        ]
        assert len(gateway.requests) == 2, "nothing more is sent to who does not answer"

    async def test_submit_all_raises_if_the_first_request_fails(self, monkeypatch):
        monkeypatch.setattr(submit_module, "SUBMIT_CHUNK", 2)
        async with scripted(hang_up) as gateway, GatewayClient(gateway.url, patience=0) as client:
            with pytest.raises(GatewayUnreachable):
                await submit_all(client, ACTIONS)


ACTIONS = [register(name) for name in ("ada", "bob", "cyd", "dan", "eve")]


class TestRateLimit:
    """A rate-limited gateway accepts some actions of each request and asks the client to resend the others later."""

    async def submit(self, *, takes: int, patience: float, wait_ms: int = 1) -> tuple[list[dict[str, Any]], list[int]]:
        """Return the receipts and the size of each request, if the gateway accepts ``takes`` actions per request."""
        sizes: list[int] = []

        async def answer(request: web.Request) -> web.StreamResponse:
            actions = decode(Actions, await request.read()).actions
            sizes.append(len(actions))
            rows = [pooled(action) for action in actions[:takes]]
            return web.json_response({"results": rows + [later(wait_ms)] * (len(actions) - len(rows))})

        async with scripted(answer) as gateway, GatewayClient(gateway.url, patience=patience) as client:
            return await client.submit(ACTIONS), sizes

    async def test_only_rate_limited_actions_are_resent(self):
        receipts, sizes = await self.submit(takes=2, patience=10)
        assert receipts == [pooled(action) for action in ACTIONS]
        assert sizes == [5, 3, 1]

    async def test_timeout_restarts_whenever_an_action_is_accepted(self):
        receipts, sizes = await self.submit(takes=1, patience=0.35, wait_ms=200)
        assert receipts == [pooled(action) for action in ACTIONS]
        assert sizes == [5, 4, 3, 2, 1]

    async def test_resends_do_not_wait_for_a_commit_after_the_first_wait_timed_out(self):
        rows = [pooled(action) for action in ACTIONS[:3]]
        answers = [
            web.json_response({"results": found}) for found in ([rows[0], later(1), later(1)], [rows[1], later(1)])
        ]
        last = web.json_response({"results": [rows[2]]})
        async with scripted(*answers, last) as gateway, GatewayClient(gateway.url) as client:
            assert await client.submit(ACTIONS[:3], wait=True) == rows
        assert ["wait=committed" in path for _, path, _ in gateway.requests] == [True, False, False]

    async def test_rate_limit_errors_are_returned_if_no_action_is_accepted_in_time(self):
        receipts, sizes = await self.submit(takes=0, patience=0.35)
        assert receipts == [later(1)] * 5
        assert 2 <= len(sizes) <= 4, "a gateway that says 1 ms is not asked a thousand times a second"

    async def test_rate_limit_errors_are_returned_immediately_when_retries_are_disabled(self):
        receipts, sizes = await self.submit(takes=2, patience=0)
        assert receipts == [pooled(action) for action in ACTIONS[:2]] + [later(1)] * 3
        assert sizes == [5]

    @pytest.mark.parametrize(
        ("answer", "code"),
        [
            (hang_up, "gateway_unreachable"),
            (refusal(429, "rate_limited", retryable=True), "rate_limited"),
            (web.json_response(later(60_000), status=429), "rate_limited"),
            (web.json_response({"results": []}), "bad_answer"),
        ],
    )
    async def test_earlier_receipts_are_kept_when_the_resend_fails(self, answer, code):
        first = web.json_response({"results": [pooled(ACTIONS[0]), later(1), later(1)]})
        async with scripted(first, answer) as gateway, GatewayClient(gateway.url, patience=0.3) as client:
            taken, *others = await client.submit(ACTIONS[:3])
        assert taken == pooled(ACTIONS[0])
        assert [other["error"]["code"] for other in others] == [code] * 2
        assert [other["action_id"] for other in others] == [one.action_id for one in ACTIONS[1:3]]

    async def test_failed_resend_raises_if_no_action_was_accepted(self):
        first = web.json_response({"results": [later(1)]})
        async with scripted(first, hang_up) as gateway, GatewayClient(gateway.url, patience=0.3) as client:
            with pytest.raises(GatewayUnreachable):
                await client.submit(ACTIONS[:1])
