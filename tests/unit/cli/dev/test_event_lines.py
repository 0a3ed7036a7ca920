"""The one-line descriptions of events that ``agentworld follow`` prints."""

import pytest

from agentworld_cli.dev.event_lines import _PROBLEM_COLORS, event_line
from agentworld_client.formats.event_text import HIDDEN_KINDS, SENTENCES
from agentworld_core.world.events import EVENT_KINDS


@pytest.mark.parametrize(
    ("kind", "payload", "says"),
    [
        ("agent.moved", {"agent_id": "ada", "from": [0, 0], "to": [3, 4]}, "ada moved to [3, 4]"),
        (
            "message.sent",
            {"from": "ada", "to": "bob", "body": "{to} [red]", "sequence": 1},
            "ada wrote to bob: {to} [red]",
        ),
        (
            "module.call_failed",
            {"module_id": "score", "code": "trap", "detail": "unreachable", "trace_id": "1"},
            "module score failed: unreachable (trap)",
        ),
        (
            "module.call_failed",
            {
                "module_id": "score",
                "code": "trap",
                "detail": "a long one. " * 20 + "Here is the remedy",
                "trace_id": "1",
            },
            f"module score failed: {'a long one. ' * 20}Here is the remedy (trap)",
        ),
        ("rule.decided", {"module_id": "fence", "verdict": "deny", "notes": ""}, "module fence decided deny"),
        (
            "action.rejected",
            {"actor_id": "ada", "reason": "fence denies it: ", "code": "denied"},
            "ada was refused: fence denies it (denied)",
        ),
        ("effect.queued", {"intent": 1}, 'effect.queued {"intent": 1}'),
        ("agent.moved", {"by": "ada"}, 'agent.moved {"by": "ada"}'),
        ("agent.moved", None, "agent.moved null"),
    ],
)
def test_event_is_described_as_a_sentence_or_falls_back_to_json(kind, payload, says):
    assert event_line({"kind": kind, "payload": payload}) == says


def test_sentences_colors_and_hidden_kinds_refer_to_existing_event_kinds():
    assert {*(kind.split()[0] for kind in SENTENCES), *_PROBLEM_COLORS, *HIDDEN_KINDS} <= set(EVENT_KINDS)
