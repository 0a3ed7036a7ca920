"""Play the rounds of a study.

Only the models run concurrently. The agents observe and act one at a time, in an order that the seed determines, so the
world and the transcripts do not depend on the order in which the answers arrive.
"""

from __future__ import annotations

import contextvars
import random
from pathlib import Path
from typing import NamedTuple

from agentworld.studies.answers import Question, RecordedAnswers
from agentworld.studies.design import Design, create_world
from agentworld.studies.journal import Answer
from agentworld.studies.prompts import Turn, build_instructions, build_messages, build_response_format
from agentworld.studies.responses import read_response
from agentworld.world import PROTOCOL_VERSION, World
from agentworld_client.mcp.server import WorldServer, serving
from agentworld_core.hashing import content_id
from agentworld_core.ledger.genesis import genesis_hash


class Played(NamedTuple):
    """The world after the complete ``rounds``. The study is not finished if it lacks an answer for the next one."""

    world: World
    rounds: int
    is_finished: bool


async def play(design: Design, answers: RecordedAnswers, *, transcripts: Path) -> Played:
    """Play from round 1, and write the sealed transcripts to an empty directory."""
    # The answers belong to state roots, which depend on the protocol version.
    version = answers.record.setup["protocol_version"] if answers.record.answers else PROTOCOL_VERSION.get()
    context = contextvars.copy_context()
    context.run(PROTOCOL_VERSION.set, version)
    world = context.run(create_world, design)
    tools = [*(design.tools or ()), "-wait"]
    if not all(pattern.startswith("-") for pattern in tools):
        tools.append("look")
    # Only the notes name the models. A transcript's first line is sealed before round 1 and so affects the world's
    # random numbers, which must stay the same in a branch with another model.
    async with (
        world.connect(agents=design.agents) as agents,
        serving(agents, record=transcripts, tools=tools) as server,
    ):
        setup = {name: getattr(design, name) for name in ("seed", "agents", "tools", "take_turns", "round_ms")}
        setup["protocol_version"] = version
        answers.begin(setup | {"genesis_hash": genesis_hash(await agents[0].client.genesis())})
        played = await _Game(design, answers, world=world, server=server).play()
    if answers.unused:
        change = f"the study ends after round {played.rounds}, but its record reaches round {max(answers.unused)[0]}"
        raise answers.differs(change, "raise `rounds`, or undo the change of `until`")
    return played


class _Game:
    def __init__(self, design: Design, answers: RecordedAnswers, *, world: World, server: WorldServer):
        self._design, self._answers, self._world, self._server = design, answers, world, server
        self._random = random.Random(design.seed)  # noqa: S311
        self._results = dict.fromkeys(design.agents, "")
        self._histories: dict[str, list[dict[str, str]]] = {agent: [] for agent in design.agents}

    async def play(self) -> Played:
        design = self._design
        for number in range(1, design.rounds + 1):
            order = self._random.sample(design.agents, len(design.agents))
            for group in [[agent] for agent in order] if design.take_turns else [order]:
                answers = await self._answers.get([await self._observe(number, agent) for agent in group])
                if answers is None:
                    return Played(self._world, number - 1, is_finished=False)
                for answer in answers:
                    await self._apply(answer)
            self._world.step(ms=design.round_ms)
            if design.until is not None and design.until(self._world):
                break
        return Played(self._world, number, is_finished=True)

    async def _observe(self, number: int, agent: str) -> Question:
        server, history = self._server, self._histories[agent]
        tools = [tool for tool in await server.list_tools_as(agent) if tool.name != "look"]
        # An agent looks once in a round. Without `latest`, it would fall ever further behind the events of a crowd.
        view = await server.call_tool_as(agent, "look", {"latest": True})
        observation = f"{self._results[agent]}\n{view}".strip()
        turn = Turn(agent, number, build_instructions(server.instructions or "", tools), observation, [*history])
        history.append({"role": "user", "content": observation})
        request = {
            "messages": build_messages(self._design.prompt, turn),
            "response_format": build_response_format(tools),
            # With one seed for all turns, agents that see the same would all give the same answer.
            "seed": self._random.randrange(2**31),
            **self._design.settings,
        }
        situation = content_id(f"{self._world.state_root} {observation!a}".encode())
        return Question(number, agent, situation, {name: value for name, value in request.items() if value is not None})

    async def _apply(self, answer: Answer) -> None:
        agent, reply = answer.agent, read_response(answer.response)
        self._results[agent] = "\n".join([await self._server.call_tool_as(agent, *call) for call in reply.calls])
        self._histories[agent].append({"role": "assistant", "content": reply.text})
        note = answer.request | answer.model_settings | reply.note | {"model": answer.model, "round": answer.round}
        self._server.note(agent, **note)
        summary = reply.error or f"{reply.text} {self._results[agent]}"
        self._answers.display.show_turn(answer.round, agent, summary=summary)
