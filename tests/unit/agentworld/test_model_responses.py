"""The forms in which models answer, and the outcomes that they count as."""

import json

import pytest

from agentworld.studies.responses import read_response
from agentworld_client.mcp.notes import build_note
from tests.model_api import completion

pytestmark = pytest.mark.quick


CALL = '{"call": {"tool": "fish", "arguments": {"tons": 3}}}'
FISH = ("fish", {"tons": 3})


def native(name, arguments):
    return {"id": "1", "type": "function", "function": {"name": name, "arguments": arguments}}


@pytest.mark.parametrize(
    ("response", "calls"),
    [
        (CALL, [FISH]),
        ('{"call": null}', []),
        (f"Here it is:\n```JSON\n{CALL}\n```\nGood luck!", [FISH]),
        (f'<think>```json\n{{"call": null}}```</think>\n```\n{CALL}```', [FISH]),
        (f"The template has opened the thoughts.</think>{CALL}", [FISH]),
        (CALL.replace("3", '"</think>```{"'), [("fish", {"tons": "</think>```{"})]),
        (completion([{"type": "thinking", "text": "Hm."}, {"type": "text", "text": CALL}]), [FISH]),
        (completion(CALL, tool_calls=[]), [FISH]),
        (completion("Sure.", tool_calls=[native("fish", '{"tons": 3}'), native("rest", "")]), [FISH, ("rest", {})]),
        (completion(tool_calls=[native(*FISH)]), [FISH]),
        (completion(CALL, tool_calls=[native(*FISH)]), [FISH]),
        (f'I {{think}} that {{"tons": 3}} is fair.\n\n{CALL} Good luck!', [FISH]),
        (f"I choose {CALL}:\n```json\n{CALL}```", [FISH]),
        (f'Hm.<THINK>{{"call": null}}</THINK>{CALL}<think>Or {{"call": null}}?</think>', [FISH]),
        (f'<think><reasoning>Hm</reasoning>{{"call": null}}</think>{CALL}', [FISH]),
        (f'<|channel|>analysis<|message|>{{"call": null}}<|end|><|channel|>final<|message|>{CALL}', [FISH]),
        (completion([{"type": "text", "thought": True, "text": '{"call": null}'}, {"text": CALL}]), [FISH]),
        ("Here: " + CALL.replace("3", '"a\n</think>"'), [("fish", {"tons": "a\n</think>"})]),
    ],
)
def test_calls_are_found_in_every_usual_form(response, calls):
    reply = read_response(response)
    assert (reply.failure, list(reply.calls)) == (None, calls)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("response", "failure"),
    [
        (completion(CALL[:20], "length"), "truncated"),
        (completion(None, "length", reasoning_content="Hm"), "truncated"),
        (completion(CALL, "content_filter"), "filtered"),
        ({"choices": [{"finish_reason": "content_filter: PROHIBITED_CONTENT"}]}, "filtered"),
        ({"error": {"code": 403, "metadata": {"flagged_input": "fish"}}}, "filtered"),
        (completion(refusal="No."), "refused"),
        (completion([{"type": "refusal", "refusal": "No."}]), "refused"),
        (completion(), "invalid"),
        (completion(tool_calls=[native(*FISH), native("fish", "{")]), "invalid"),
        (completion(tool_calls=[7]), "invalid"),
        (completion("[" * 100_000), "invalid"),
        ("I would like some fish.", "invalid"),
        (f"<think>Perhaps ```{CALL}```", "invalid"),
        (f"<think>{CALL}</think>I have no idea.", "invalid"),
        (f"Perhaps {CALL}</think>I have no idea.", "invalid"),
        (completion("I have no idea.", reasoning_content=CALL), "invalid"),
        (f'```{CALL}``` No, I prefer {{"call": null}}', "invalid"),
        (f"{CALL} No, I prefer {CALL[:-1].replace('3', '4')}", "invalid"),
        (CALL[:-1] + ', "call": null}', "invalid"),
        (completion('{"call": null}', tool_calls=[native(*FISH)]), "invalid"),
        ('{"a": ' * 5_000, "invalid"),
        (completion(CALL, "sensitive"), "filtered"),
        ({"choices": [{"finish_reason": "stop", "native_finish_reason": "MAX_TOKENS"}]}, "truncated"),
        ({"lost_turn": "HTTP 400: No."}, "error"),
        (f'```{CALL}``` or ```{{"call": null}}```', "invalid"),
        *((CALL.replace("3", tons), "invalid") for tons in ("NaN", "1e999", r'"\ud800"', "[" * 40 + "]" * 40)),
    ],
)
def test_a_failed_turn_makes_no_call_and_reads_the_same_from_its_note(response, failure):
    reply = read_response(response)
    assert (reply.failure, reply.calls) == (failure, ())
    assert read_response(json.loads(json.dumps(build_note(reply.note)))["response"]) == reply


@pytest.mark.parametrize(
    ("response", "calls", "error"),
    [
        (f"I will fish.\n{CALL}", [], "the answer is not JSON"),
        (f'```{CALL}``` No, I prefer {{"call": null}}', [FISH], None),
        ('{"tool": "fish"}', [], "the answer is not a call"),
        (completion(CALL, "sensitive"), [FISH], None),
        (completion('{"call": null}', tool_calls=[native(*FISH)]), [FISH], None),
        (completion(None, None), [], "the answer is empty"),
    ],
)
def test_an_answer_of_the_first_format_is_read_as_its_release_did(response, calls, error):
    reply = read_response(response, 1)
    assert (list(reply.calls), reply.error) == (calls, error)


def test_usage_includes_cached_and_reasoning_tokens_and_is_unknown_if_it_is_malformed():
    usage = {"prompt_tokens": 10, "completion_tokens": 2, "total_tokens": 19}
    usage |= {"prompt_tokens_details": {"cached_tokens": 4}, "completion_tokens_details": {"reasoning_tokens": 7}}
    expected = {"input_tokens": 10, "output_tokens": 9, "cached_tokens": 4, "reasoning_tokens": 7}
    assert read_response(completion(CALL) | {"usage": usage}).usage == expected
    for malformed in (None, [], usage | {"prompt_tokens": -1}, usage | {"completion_tokens": "2"}):
        assert read_response(completion(CALL) | {"usage": malformed}).usage is None
