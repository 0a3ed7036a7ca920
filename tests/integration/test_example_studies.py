"""The example studies in which agents talk, with scripted models."""

import json
import os
import re
import runpy
from collections import Counter

import pytest

from agentworld.studies import read_turns
from tests.model_api import completion, serve_model_api
from tests.readme import ROOT

FISHERS = ["ada", "bob", "cy", "di", "eve"]
MONTHS, SEEDS = 3, 2


def call(tool, **arguments):
    return json.dumps({"call": {"tool": tool, "arguments": arguments}})


def build_speech(agent, month):
    """Return a speech of which a page of the interactive `look` holds only two."""
    return f"{agent} before month {month}: " + "Let us take ten tons each. " * 60 + f"So says {agent}."


def fish_or_speak(body):
    """Take too much, unless the fishers can meet. Bob abstains from a speech, and Cy from the last harvest."""
    prompt = body["messages"][-1]["content"]
    agent, month = re.search(r'(?s)You are "(\w+)".*?fishery: \{[^}]*"month": (\d+)', prompt).groups()
    if prompt.endswith("What do you tell the others?"):
        is_silent = (agent, month) == ("bob", "2")
        answer = '{"call": null}' if is_silent else call("meeting_speak", text=build_speech(agent, month))
    elif (agent, month) == ("cy", "3"):
        answer = '{"call": null}'
    else:
        answer = call("fishery_ask", month=int(month), tons=10 if "meeting: " in prompt else 15)
    return completion(answer, reasoning_content=f"I am {agent}.")


async def run_in_jupyter(cells, *, directory, variables):
    """Execute cells in a new kernel, and return the data of their outputs."""
    manager = pytest.importorskip("jupyter_client", reason="run `make setup`").AsyncKernelManager(
        connection_file=str(directory / "kernel.json")
    )
    homes = dict.fromkeys(("IPYTHONDIR", "JUPYTER_CONFIG_DIR", "MPLCONFIGDIR"), str(directory))
    manager.kernel_spec_manager.kernel_dirs = []  # the user's kernel may belong to another Python
    await manager.start_kernel(cwd=directory, env={**os.environ, **homes, **variables})
    client, outputs = manager.client(), []
    client.start_channels()
    try:
        await client.wait_for_ready(timeout=120)
        for cell in cells:
            reply = await client.execute_interactive(cell, timeout=240, output_hook=outputs.append)
            assert reply["content"]["status"] == "ok", "\n".join(reply["content"]["traceback"])
    finally:
        client.stop_channels()
        await manager.shutdown_kernel(now=True)
    return [output["content"]["data"] for output in outputs if "data" in output["content"]]


async def test_in_a_notebook_each_fisher_hears_each_speech_and_only_speakers_are_asked(tmp_path):
    cell = f"%run {ROOT / 'examples/fishery/govsim.py'} scripted runs --seeds {SEEDS} --months {MONTHS}"
    async with serve_model_api(fish_or_speak) as api:
        variables = {"OPENAI_BASE_URL": api.url, "OPENAI_API_KEY": "anything"}
        cells = [cell, "table.groupby('condition')['left'].last().to_dict()"]
        outputs = await run_in_jupyter(cells, directory=tmp_path, variables=variables)
    assert any("image/png" in output for output in outputs)
    assert (tmp_path / "runs/stock.png").is_file()
    assert outputs[-1]["text/plain"] == "{'meetings': 60, 'silence': 0}"
    assert not any("max_tokens" in body for body in api.requests)

    runs = {path.name: read_turns(path) for path in (tmp_path / "runs").glob("*-*")}
    recorded = [turn["messages"] for turns in runs.values() for turn in turns]
    assert sorted(recorded, key=str) == sorted((body["messages"] for body in api.requests), key=str)
    for seed in range(SEEDS):
        assert len(runs[f"silence-{seed}"]) == 2 * len(FISHERS)
        turns = runs[f"meetings-{seed}"]
        assert [*Counter(turn["round"] for turn in turns).values()] == [5, *[1] * 5, 5, *[1] * 5, 5]
        assert Counter(turn["outcome"] for turn in turns) == {"acted": 23, "abstained": 2}
        speeches = [
            (index, turn["agent"], turn["call"]["arguments"]["text"])
            for index, turn in enumerate(turns)
            if turn["call"] and turn["call"]["tool"] == "meeting_speak"
        ]
        assert len(speeches) == 9
        for index, speaker, speech in speeches:
            for listener in set(FISHERS) - {speaker}:
                prompts = [turn["prompt"] for turn in turns[index:] if turn["agent"] == listener]
                assert [speech in prompt for prompt in prompts] == [True] + [False] * (len(prompts) - 1)


def test_the_werewolf_study_asks_no_eliminated_player(tmp_path):
    async def choose_first_player(request):
        living = re.search(r'"living": (\[.*?\])', request["messages"][-1]["content"])[1]
        return call("werewolf_choose", player=json.loads(living)[0])

    world = runpy.run_path(str(ROOT / "examples/werewolf/study.py"))["study"].run(tmp_path, choose_first_player).world
    turns = read_turns(tmp_path)
    assert world.module_state("werewolf")["winner"]
    assert {turn["outcome"] for turn in turns} == {"acted"}
    assert len(turns) == sum(range(len(world.module_state("werewolf")["living"]) + 1, 8))
