"""Models are asked until they answer: functions, and OpenAIModel against an API on loopback. Time is virtual."""

import asyncio
import email.utils
import os
import pickle
import socket
import time
import traceback

import aiohttp
import pytest
from aiohttp import web

from agentworld.studies.api_errors import ApiError
from agentworld.studies.design import Design
from agentworld.studies.models import ModelCaller, ModelFailed
from agentworld.studies.openai_model import OpenAIModel
from agentworld.studies.responses import read_response
from agentworld.studies.runner import assign_models
from agentworld_core.errors import InvalidField
from tests.model_api import api_error, completion, is_probe, serve_model_api

REQUEST = {"messages": [{"role": "user", "content": "Fish?"}], "temperature": 0.5, "max_tokens": 9}
KEY = "k3y-7ch"


@pytest.fixture(autouse=True)
def no_account(monkeypatch, silent_address):
    for name in list(os.environ):
        if name.startswith(("OPENAI_", "MODEL_")) or name.lower().endswith("_proxy"):
            monkeypatch.delenv(name)
    monkeypatch.setenv("OPENAI_BASE_URL", f"http://{silent_address}/v1")


async def ask(model, request=REQUEST):
    return await ModelCaller(model, on_wait=print).ask(request)


def in_turn(*results):
    remaining = iter(results)
    return lambda body: next(remaining)


def repeat(response):
    return web.Response(status=response.status, body=response.body, headers=response.headers)


async def test_temporary_errors_are_retried_visibly():
    errors = [
        api_error(429, "Slow down"),
        api_error(402, "Insufficient credits for the requests in flight", headers={"Retry-After": "1"}),
        api_error(500),
        web.Response(status=502, text="<html>"),
        None,
        asyncio.get_running_loop().create_future(),
        {"error": {"code": 502, "message": "Provider returned error"}},
        {"error": {"code": "rate_limit_exceeded"}},
        completion("half", "error"),
        web.Response(text='\n\n{"choi'),
    ]
    waits = []
    async with serve_model_api(in_turn(*errors, "Yes.")) as api:
        assert await ModelCaller(OpenAIModel("m", api.url, timeout=60), on_wait=waits.append).ask(
            REQUEST
        ) == completion("Yes.") | {"discarded_usage": [completion()["usage"]]}
    assert "HTTP 429: Slow down" in waits[0]
    assert waits[len(errors) :] == [""]


@pytest.mark.parametrize("form", ["seconds", "fraction", "milliseconds", "date"])
async def test_retry_after_is_honored(form):
    headers = {
        "seconds": {"Retry-After": "300"},
        "fraction": {"retry-after": "300.5"},
        "milliseconds": {"retry-after-ms": "300000"},
        "date": {
            "Retry-After": email.utils.formatdate(301, usegmt=True),
            "Date": email.utils.formatdate(0, usegmt=True),
        },
    }[form]
    opens = time.monotonic() + 300
    async with serve_model_api(lambda _: api_error(429, headers=headers) if time.monotonic() < opens else "Y") as api:
        await ask(OpenAIModel("m", api.url))
    assert len(api.requests) == 2


@pytest.mark.parametrize(("seconds", "headers"), [(2, {"Retry-After": "2"}), (2, {}), (60, {})])
async def test_a_hundred_agents_get_through_a_limit_of_five_requests(seconds, headers):
    accepted, refused = [], []

    async def model(request):
        await asyncio.sleep(0.02)
        if len(accepted) >= 5 and time.monotonic() - accepted[-5] < seconds:
            refused.append(request)
            raise ApiError(429, "", headers)
        accepted.append(time.monotonic())
        return request["agent"]

    caller, agents = ModelCaller(model, on_wait=len), [str(number) for number in range(100)]
    assert await asyncio.gather(*(caller.ask({"agent": agent}) for agent in agents)) == agents
    assert len(refused) < (200 if seconds == 2 else 600)


@pytest.mark.parametrize(
    ("result", "words"),
    [
        (api_error(401, "Incorrect API key"), "HTTP 401: Incorrect API key .*; set MODEL_API_KEY"),
        (api_error(404, code="model_not_found"), "name of the model"),
        (api_error(429, code="insufficient_quota"), "add credit"),
        (api_error(429, "Request too large for m"), "shorten"),
        (api_error(429, headers={"Retry-After": "86400"}), "asks to wait 86400 s"),
        (api_error(400, code="context_length_exceeded"), "shorten"),
        (api_error(400, "Invalid 'temperature': above maximum value", param="temperature"), "its settings"),
        ({"error": {"code": 402}}, "add credit"),
        ({"status": "ok"}, "not a chat completion"),
        (web.Response(text="<html>"), "not a chat completion.*URL"),
        (web.Response(status=307, headers={"Location": "/v1/chat/completions"}), "HTTP 307.*URL"),
    ],
)
async def test_a_permanent_error_stops_at_once_with_a_remedy(result, words):
    async with serve_model_api(lambda _: result if isinstance(result, dict) else repeat(result)) as api:
        with pytest.raises(ModelFailed, match=words):
            await ask(OpenAIModel("m", api.url))
    assert sum(not is_probe(request) for request in api.requests) == 1


async def test_retries_end(silent_address):
    async def overloaded(request):
        raise ApiError(503, "busy")

    async def silent(request):
        await asyncio.Event().wait()

    absent = OpenAIModel("m", f"http://{silent_address}")
    for model, words in ((overloaded, "busy"), (silent, "Timeout"), (absent, f"{silent_address}.*start the server")):
        with pytest.raises(ModelFailed, match=f"still fails.*{words}"):
            await ask(model)
    caller = ModelCaller(overloaded, on_wait=lambda _: caller.stop())
    with pytest.raises(ModelFailed, match="has stopped"):
        await caller.ask(REQUEST)


async def test_https_for_a_server_without_tls_is_reported_as_a_wrong_url():
    with socket.create_server(("127.0.0.1", 0)) as server, pytest.raises(ModelFailed, match=r"needs http://.*the URL"):
        await ask(OpenAIModel("m", f"https://127.0.0.1:{server.getsockname()[1]}"))


async def test_a_function_with_its_own_client_is_retried_and_a_rejected_prompt_is_a_filtered_turn():
    import openai

    async def with_openai(request):
        async with openai.AsyncOpenAI(base_url=api.url, api_key=KEY, max_retries=0) as client:
            return await client.chat.completions.create(model="m", **request)

    async def with_aiohttp(request):
        async with aiohttp.ClientSession(raise_for_status=True) as http:
            return await (await http.post(f"{api.url}/chat/completions", json=request | {"model": "m"})).json()

    for model in (with_openai, with_aiohttp):
        async with serve_model_api(in_turn(api_error(429), None, "Yes.")) as api:
            assert read_response(await ask(model)).answer == "Yes."
    async with serve_model_api(lambda body: "OK" if is_probe(body) else api_error(400, code="content_filter")) as api:
        for model in (with_openai, OpenAIModel("m", api.url)):
            assert read_response(await ask(model)).failure == "filtered"


async def test_a_mistake_in_a_function_is_no_outcome(monkeypatch):
    async def forgetful(request):
        request.clear()

    async def talkative(request):
        raise ValueError(f"bad key {KEY}")

    monkeypatch.setenv("OTHER_API_KEY", KEY)
    for model, words in ((forgetful, "must return text"), (str, "async def"), (talkative, "ValueError: bad key")):
        with pytest.raises(ModelFailed, match=words) as failed:
            await ask(model)
        assert KEY not in "".join(traceback.format_exception(failed.value))
    assert "messages" in REQUEST


async def test_fields_that_the_api_refuses_are_adapted_once_and_recorded():
    refusals = {
        "max_tokens": "Unsupported parameter: 'max_tokens'. Use 'max_completion_tokens' instead.",
        "temperature": "Unsupported value: 'temperature' does not support 0.5 with this model.",
        "response_format": "This response_format type is unavailable now",
    }
    request = REQUEST | {"response_format": {"type": "json_schema"}, "seed": 1}

    def respond(body):
        return next((api_error(400, text) for name, text in refusals.items() if name in body), "Yes.")

    async with serve_model_api(respond) as api:
        model = OpenAIModel("m", api.url, top_k=4, seed=None)
        unused = pickle.dumps(model)
        with pytest.warns(UserWarning, match="does not accept") as warned:
            await asyncio.gather(ask(model, request), ask(model, request))
        api.requests.clear()
        response = await ask(model, request)
    added = {"max_completion_tokens": 9, "top_k": 4}
    assert len(warned) == 2
    assert api.requests == [{"model": "m", "messages": REQUEST["messages"], **added}]
    assert response["request_changes"] == dict.fromkeys([*refusals, "seed"]) | added
    assert pickle.dumps(model) == unused


@pytest.mark.parametrize("message", ["Provider returned error", "Invalid schema for response_format"])
async def test_a_schema_loses_its_limits_if_the_api_rejects_them(message):
    def build(**limits):
        return {"json_schema": {"schema": {"properties": {"maximum": {"type": "array", **limits}}}}}

    async with serve_model_api(lambda body: api_error(400, message) if "maxItems" in str(body) else "Yes.") as api:
        model = OpenAIModel("m", api.url)
        for _ in range(2):
            response = await ask(model, REQUEST | {"response_format": build(maxItems=2)})
    assert (response["request_changes"], len(api.requests)) == ({"response_format": build()}, 3)


async def test_a_schema_is_omitted_only_if_that_helps():
    request = REQUEST | {"response_format": {"json_schema": {"schema": {"maximum": 2}}}}
    accepts = [lambda _: False]
    async with serve_model_api(lambda body: "Yes." if accepts[0](body) else api_error(400, "No")) as api:
        model = OpenAIModel("m", api.url)
        with pytest.raises(ModelFailed, match="harmless"):
            await ask(model, request)
        accepts[0] = lambda _: True
        assert "request_changes" not in await ask(model, request)
        accepts[0] = lambda body: "response_format" not in body
        with pytest.warns(UserWarning, match="does not accept response_format"):
            await ask(OpenAIModel("m", api.url), request)


async def test_the_openai_account_goes_only_to_its_own_url(monkeypatch):
    for name in ("API_KEY", "ADMIN_KEY", "ORG_ID", "PROJECT_ID"):
        monkeypatch.setenv(f"OPENAI_{name}", KEY)
    monkeypatch.setenv("OPENAI_CUSTOM_HEADERS", f"X-Key: {KEY}\nauthorization: Bearer {KEY}")
    async with serve_model_api(lambda _: "Yes.") as api:
        await ask(OpenAIModel("m", f"{api.url}/chat/completions"))
        monkeypatch.setenv("MODEL_API_KEY", "other\n")
        await ask(OpenAIModel("m", api.url))
        assert KEY not in str(api.headers)
        monkeypatch.delenv("OPENAI_CUSTOM_HEADERS")
        monkeypatch.setenv("OPENAI_BASE_URL", api.url)
        await ask(OpenAIModel("m"))
        await ask(OpenAIModel("m", api.url))
    sent = [headers.get("Authorization") for headers in api.headers]
    assert sent == [None, "Bearer other", f"Bearer {KEY}", "Bearer other"]
    assert KEY.encode() not in pickle.dumps(OpenAIModel("m"))


@pytest.mark.parametrize("place", ["argument", "query", "password"])
async def test_an_echoed_key_is_removed(place, capsys):
    echoes = in_turn(api_error(500, f"key {KEY}."), completion(KEY) | {"debug": [KEY]}, api_error(401, f"key={KEY}"))
    async with serve_model_api(echoes) as api:
        model = {
            "argument": OpenAIModel("m", api.url, api_key=KEY),
            "query": OpenAIModel("m", f"{api.url}?api-key={KEY}"),
            "password": OpenAIModel("m", api.url.replace("//", f"//me:{KEY}@")),
        }[place]
        response = await ask(model)
        with pytest.raises(ModelFailed, match="401") as failed:
            await ask(model)
    assert "Authorization" in api.headers[0] or api.queries[0] == {"api-key": KEY}
    assert KEY not in str([model, response, capsys.readouterr(), traceback.format_exception(failed.value)])


async def test_the_whole_response_is_kept_even_if_it_contains_a_placeholder_key():
    sent = completion("I take none \ud83d", reasoning_content="Hm. " * 50_000) | {"scores": [0.1, float("-inf")]}
    async with serve_model_api(in_turn(sent)) as api:
        request = {"messages": [{"role": "user", "content": "\ud83d"}]}
        assert await ask(OpenAIModel("m", api.url, api_key="none"), request) == sent | {"scores": [0.1, "-inf"]}


def test_a_model_works_in_several_loops_and_after_pickling(monkeypatch):
    async def run(model):
        async with serve_model_api(in_turn("Yes.")) as api:
            monkeypatch.setenv("OPENAI_BASE_URL", api.url)
            return await model(REQUEST)

    model = OpenAIModel("m")
    assert asyncio.run(run(model)) == asyncio.run(run(model)) == asyncio.run(run(pickle.loads(pickle.dumps(model))))


def test_wrong_arguments_and_a_missing_package_are_reported_before_any_request(monkeypatch):
    for wrong in (
        {"url": "localhost:80"},
        {"url": ""},
        {"base_url": "x"},
        {"timeout": 0},
        {"api_key": "a\nb"},
        {"temprature": 1},
    ):
        with pytest.raises(InvalidField):
            OpenAIModel("m", **wrong)
    monkeypatch.setattr("agentworld.studies.openai_model.find_spec", lambda _: None)
    with pytest.raises(ModuleNotFoundError, match=r"install.*\[studies\]"):
        OpenAIModel("m")


def test_a_study_does_not_send_one_key_to_two_providers(monkeypatch):
    design, one, other = Design([], ["ada", "bob"]), "http://127.0.0.1:1/v1", "http://127.0.0.1:2/v1"
    models = {"ada": OpenAIModel("a", one), "bob": OpenAIModel("b", other)}
    assign_models(design, models)
    monkeypatch.setenv("MODEL_API_KEY", KEY)
    for second in (models["bob"], OpenAIModel("b")):
        with pytest.raises(InvalidField, match=r"MODEL_API_KEY: .* would be sent to 127\.0\.0\.1:1 and .*own api_key"):
            assign_models(design, models | {"bob": second})
    for second in (OpenAIModel("b", one), OpenAIModel("b", other, api_key=""), OpenAIModel("b", other, api_key="own")):
        assign_models(design, models | {"bob": second})
