"""Studies get past the habits and rejections of providers, and do not depend on the process or its environment."""

import asyncio
import json
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest

from agentworld.experiments import batch_run
from agentworld.studies import Study, StudyDiffers, StudyStopped
from agentworld.studies.api_errors import ApiError
from agentworld.studies.interrupts import run_blocking
from agentworld.studies.journal import Answer
from agentworld.studies.losses import FirstTurns, list_losses
from agentworld.studies.models import ModelCaller, ModelFailed, PromptFailed
from agentworld.studies.responses import read_response
from agentworld_client.mcp.notes import redact, redact_response
from agentworld_core.errors import InvalidField
from tests.model_api import completion, is_probe, serve_model_api

pytestmark = pytest.mark.quick


RULES = """
from agentworld import emit, on

@on("talk.say")
def say(state, action, text: str):
    emit("talk.said", says=text)
"""
KEY = "k3y-7ch-0123456789"


def say(text="Hello"):
    return json.dumps({"call": {"tool": "talk_say", "arguments": {"text": text}}})


def ending(content, reason="stop", *, tokens=0, **fields):
    response = completion(content, reason) | {"usage": {"prompt_tokens": 10, "completion_tokens": tokens}}
    response["choices"][0] |= fields
    return response


class Scripted:
    """A model that returns or raises its results in turn, and then repeats the last one. It answers a probe."""

    name = "small"

    def __init__(self, *results, is_blocked=False):
        self.results, self.requests, self.is_blocked = results, 0, is_blocked

    async def __call__(self, request):
        if is_probe(request) and not self.is_blocked:
            return ending('{"call": null}', tokens=1)
        result = self.results[min(self.requests, len(self.results) - 1)]
        self.requests += 1
        if isinstance(result, BaseException):
            raise result
        return result


async def ask(model, **options):
    return read_response(await ModelCaller(model, on_wait=len).ask({}, **options))


@pytest.fixture(scope="module")
def study(tmp_path_factory):
    rules = tmp_path_factory.mktemp("rules") / "talk.py"
    rules.write_text(RULES)
    return Study(rules, ["ada"], tools=["talk_say"], rounds=3)


@pytest.mark.parametrize(
    "failure",
    [
        ending("", None),
        ending(" \n"),
        ending(None, tokens=5),
        ending(say("Hel"), provider_specific_fields={"native_finish_reason": "insufficient_system_resource"}),
        ending(say("Hel"), native_finish_reason="network_error"),
        {"id": "gen-1", "object": "chat.completion"},
        {"choices": None},
        ApiError(503, {"message": "The content moderation service is unavailable"}),
        RuntimeError("Event loop is closed"),
    ],
)
async def test_a_failure_of_the_provider_is_retried(failure):
    assert (await ask(Scripted(failure, say()))).calls == (("talk_say", {"text": "Hello"}),)


async def test_billed_answers_without_text_lose_the_turn_and_are_counted():
    reply = await ask(Scripted(ending(None, tokens=5)))
    assert (reply.failure, reply.usage) == ("error", {"input_tokens": 30, "output_tokens": 15})
    assert (await ask(Scripted(ending(None, tokens=5), ending(say(), tokens=2)))).usage["output_tokens"] == 7


@pytest.mark.parametrize(
    "error",
    [
        {"code": "400", "message": "litellm.ContentPolicyViolationError: The response was filtered"},
        {"code": "invalid_request_error", "message": "Content Exists Risk"},
        {"code": "bio_policy"},
        {"code": 400, "message": "Provider returned error", "metadata": {"raw": '{"code": "data_inspection_failed"}'}},
        "Output blocked by content filtering policy",
    ],
)
async def test_a_filter_is_recognized_anywhere_in_an_error(error):
    for result in (ApiError(400, {"error": error}), {"error": error}):
        reply = await ask(Scripted(result))
        assert (reply.failure, reply.is_rejected) == ("filtered", True)


async def test_a_quoted_prompt_is_not_taken_for_the_cause_of_an_error():
    detail = [{"loc": ["body"], "input": {"role": "user", "content": "I flagged an insufficient balance"}}]
    assert (await ask(Scripted(ApiError(422, {"detail": detail})), may_lose=True)).failure == "error"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("status", "message"),
    [
        (401, "This key was flagged"),
        (400, "API key not valid. Please pass a valid API key."),
        (400, "Model Not Exist"),
        (400, "Invalid model name passed in model=smal"),
        (403, "Your account was suspended for a policy violation"),
        (404, "No endpoints found matching your data policy"),
        (400, "no_db_connection"),
        (402, ""),
        (429, "Slow down"),
        (400, "Access is temporarily limited: cyber_policy"),
        (403, "Budget limit exceeded"),
        (400, "context length"),
        (413, ""),
        (418, ""),
        (451, "content policy"),
        (500, ""),
    ],
)
async def test_an_error_that_affects_every_request_never_loses_a_turn(status, message):
    await check_stops(Scripted(ApiError(status, {"message": message}), is_blocked=True))


async def check_stops(model):
    for may_lose in (False, True):
        with pytest.raises(ModelFailed) as failed:
            await ask(model, may_lose=may_lose)
        assert not isinstance(failed.value, PromptFailed)


@pytest.mark.parametrize(
    "result",
    [
        ending(None, "content_filter"),
        completion(refusal="This account is blocked."),
        ending(None, tokens=5),
        ending("", None),
        {"error": {"code": "content_filter"}},
        TimeoutError(),
        RuntimeError("The account is blocked"),
    ],
)
async def test_any_other_failure_of_every_request_loses_no_turn(result):
    await check_stops(Scripted(result, is_blocked=True))


@pytest.mark.slow
def test_a_notice_in_place_of_the_answers_loses_no_turn(study, tmp_path):
    notice = ending("Your credit is used up.")
    for results in ([say(), notice], [notice]):
        with pytest.raises(StudyStopped, match=r"in round 2: .*credit is used up"):
            study.run(tmp_path, Scripted(*results, is_blocked=True))
    with pytest.warns(UserWarning, match="lost 1 of 3"):
        study.run(tmp_path, Scripted(ending("Hm"), say()))


async def test_a_spent_budget_loses_no_turn_even_if_it_pays_for_a_probe():
    await check_stops(Scripted(ApiError(403, {"metadata": {"limit_source": "openrouter_workspace_budget"}})))


@pytest.mark.parametrize("failures", [[ApiError(400, {"code": "cyber_policy"})], [ApiError(503, "")] * 2])
async def test_an_error_that_ends_before_the_probe_loses_no_turn(failures):
    assert (await ask(Scripted(*failures, say()), may_lose=True)).calls


async def test_an_error_for_exhausted_tokens_is_a_truncated_turn():
    message = "Could not finish the message because max_tokens or model output limit was reached."
    reply = await ask(Scripted(ApiError(400, {"message": message})))
    assert (reply.failure, reply.is_rejected) == ("truncated", True)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rounds", "answer", "words"),
    [
        (12, completion("Hm", "length"), r"in round 11: .*first 10 turns \(10 truncated\).*raise max_tokens"),
        (12, say().replace("talk_say", "talk_sya"), "first 10 turns .*unknown tool talk_sya"),
        (2, "Hm", r"after round 2: .*first 2 turns \(2 invalid\)"),
    ],
)
def test_a_model_that_loses_its_first_turns_stops_the_study_and_is_asked_again(study, tmp_path, rounds, answer, words):
    study, run = replace(study, rounds=rounds), tmp_path / "run"
    for _ in range(2):
        with pytest.raises(StudyStopped, match=words):
            study.run(run, model := Scripted(answer))
        assert model.requests == min(rounds, 10)
    with pytest.raises(StudyStopped, match="matches up to that point"):
        study.rerun(run)
    with pytest.raises(InvalidField, match="from 1 to 1"):
        study.branch(run, tmp_path / "branch", Scripted(say()), from_round=2)
    assert study.run(run, Scripted(say())).usage[0]["acted"] == study.rerun(run).usage[0]["acted"] == rounds


@pytest.mark.slow
def test_the_first_turns_count_for_each_model_and_a_malformed_call_is_a_result(study, tmp_path):
    study, other = replace(study, agents=["ada", "bob"]), Scripted("Hm")
    other.name, models = "other", {"ada": Scripted(say().replace("text", "txet")), "bob": other}
    with pytest.raises(SystemExit, match="the model other has lost its first 3 turns"):
        study.main(models, arguments=["run", str(tmp_path)])
    other.results = [say()]
    assert [(row["invalid"], row["acted"]) for row in study.run(tmp_path, models).usage] == [(3, 0), (0, 3)]


@pytest.mark.slow
def test_a_study_that_was_finished_without_a_decision_still_opens(study, tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(FirstTurns, "add", lambda *_: None)
        with pytest.warns(UserWarning, match="lost 3 of 3"):
            root = study.run(tmp_path, Scripted("Hm")).world.state_root
    with pytest.warns(UserWarning, match="lost 3 of 3"):
        assert study.run(tmp_path, Scripted()).world.state_root == study.rerun(tmp_path).world.state_root == root


@pytest.mark.parametrize("failure", [ApiError(400, "context length"), ApiError(500, ""), ending(""), KeyError("parts")])
async def test_any_error_that_the_prompt_may_cause_can_lose_its_turn(failure):
    assert (await ask(Scripted(failure), may_lose=True)).failure == "error"


@pytest.mark.slow
def test_a_resume_loses_the_rejected_turns_of_the_named_round_only(study, tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("OTHER_API_KEY", KEY)
    rejection = ApiError(400, {"message": "Provider returned error", "metadata": {"raw": f"rule 7 forbids it, {KEY}"}})
    with pytest.raises(StudyStopped, match=r"rule 7 forbids it, \[redacted\].*lose_rounds=\[2\]"):
        study.run(tmp_path, Scripted(completion(say()), rejection))
    with pytest.raises(StudyStopped, match="--lose-rounds 3"):
        study.run(tmp_path, Scripted(rejection), lose_rounds=[2], token_budget=10**6)
    study.main(Scripted(rejection), arguments=["resume", str(tmp_path), "--lose-rounds", "3"])
    assert "small lost 2 of 3 turns" in capsys.readouterr().err
    with pytest.warns(UserWarning, match="small lost 2 of 3 turns: 2 error") as warned:
        result = study.run(tmp_path, Scripted())
    assert (warned[0].filename, result.tokens) == (__file__, 320 + 2 * 11)
    assert study.rerun(tmp_path).usage[0]["error"] == 2
    assert KEY not in (tmp_path / "answers.log").read_text()


@pytest.mark.parametrize(
    ("prompts", "is_shortened"),
    [
        ([(["a" * 2051], 712), (["a" * 2051, "b", "c" * 326], 686)], True),
        ([(["word " * 20_000], 4096)], True),
        ([(["a" * 2051], 712), (["a" * 2051, "b", "c" * 326], 800)], False),
        ([(["1, " * 600], 1200), (["word " * 600], 600)], False),
        ([([" " * 100_000], 4096)], False),
    ],
)
def test_a_server_that_drops_history_is_reported(prompts, is_shortened):
    answers = []
    for number, (texts, tokens) in enumerate(prompts, 1):
        request = {"messages": [{"role": "user", "content": text} for text in texts]}
        response = completion(say()) | {"usage": {"prompt_tokens": tokens, "completion_tokens": 5}}
        answers.append(Answer(number, "ada", "", "small", {}, request, response))
    assert ("OLLAMA_CONTEXT_LENGTH" in str(list_losses(answers))) == is_shortened


@pytest.mark.parametrize("key", ["anything", "not-needed", "no key", "EMPTY", "-", "12345678"])
def test_a_placeholder_key_stays_in_an_answer_but_not_in_an_error(key, monkeypatch):
    monkeypatch.setenv("OPENAI_API_KEY", key)
    text = f"I take {key} today"
    assert redact(text) == text
    stored = redact_response({"choices": [text], "error": text}, [key])
    assert stored == {"choices": [text], "error": "I take [redacted] today"}


@pytest.mark.slow
def test_a_rerun_and_a_resume_do_not_depend_on_the_keys_in_the_environment(study, tmp_path, monkeypatch):
    study = replace(
        study, prompt=lambda turn: f"{KEY} and room-1234 {turn.observation}", settings={"user": "room-1234"}
    )
    monkeypatch.setenv("OTHER_API_KEY", KEY)
    root = study.run(tmp_path, Scripted(say("Come to room-1234"))).world.state_root
    assert KEY not in (tmp_path / "answers.log").read_text()
    monkeypatch.setenv("OTHER_API_KEY", "room-1234")
    assert study.rerun(tmp_path).world.state_root == study.run(tmp_path, Scripted()).world.state_root == root
    with pytest.raises(StudyDiffers, match="prompt has changed"):
        replace(study, prompt=lambda turn: f"{KEY} or room-1234 {turn.observation}").rerun(tmp_path)


def test_the_shared_loop_survives_an_exit_and_allows_nested_work():
    async def get_loop():
        return asyncio.get_running_loop()

    async def nest():
        return run_blocking(get_loop())

    first = run_blocking(get_loop())
    with pytest.raises(SystemExit):
        run_blocking(Scripted(SystemExit())({}))
    assert run_blocking(nest()) is not first
    assert run_blocking(get_loop()) is first


OWN_CLIENT = """
import os, sys, threading, openai
from agentworld.studies.interrupts import run_blocking
from agentworld.studies.models import ModelCaller

client = openai.AsyncOpenAI(base_url=sys.argv[1], api_key="-", max_retries=0)

async def model(request):
    return await client.chat.completions.create(model="small", messages=[request])

def ask(text):
    response = run_blocking(ModelCaller(model, on_wait=print if text != "child" else len).ask({"content": text}))
    print(response["choices"][0]["message"]["content"], flush=True)

ask("first")
ask("second")
if os.fork() == 0:
    ask("child")
    os._exit(0)
os.wait()
ask("parent")
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="forks a process with threads; run it on Linux")
async def test_a_global_client_serves_many_studies_and_a_forked_process():
    async with serve_model_api(lambda body: body["messages"][0]["content"]) as api:
        command = [sys.executable, "-c", OWN_CLIENT, api.url]
        process = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, timeout=120)
    assert (process.stdout.split(), len(api.requests)) == (["first", "second", "child", "parent"], 4), process.stderr


@pytest.mark.slow
def test_an_interrupted_sweep_stops_the_studies_in_its_threads(study, tmp_path):
    asked, ended = threading.Event(), threading.Event()

    async def model(request):
        asked.set()
        await asyncio.to_thread(ended.wait, 60)
        return say()

    def run(seed):
        if seed == 0:
            asked.wait(60)
            raise KeyboardInterrupt  # the caller's thread raises it again
        return {"rounds": study.run(tmp_path, model).rounds}

    with ThreadPoolExecutor(2) as executor:
        with pytest.raises(KeyboardInterrupt):
            batch_run(run, {}, iterations=2, executor=executor)
        ended.set()
    assert (tmp_path / "answers.log").read_text().count('\n{"answer"') == 1
