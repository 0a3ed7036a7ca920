"""Play the rounds of a study.

Only the models run concurrently. The agents observe and act one at a time, in an order that the seed determines, so the
world and the transcripts do not depend on the order in which the answers arrive.
"""

from __future__ import annotations

import asyncio
import contextvars
import random
from pathlib import Path
from typing import NamedTuple

from agentworld.modules import ACCEPTS_MISTAKES, RECORDED_BUILDS
from agentworld.studies.answers import Question, RecordedAnswers
from agentworld.studies.design import Design, create_world
from agentworld.studies.journal import Answer, PlayedTurn
from agentworld.studies.prompts import (
    Turn,
    build_instructions,
    build_messages,
    build_response_format,
    describe_lost_turn,
)
from agentworld.studies.recorded_builds import read_recorded_builds
from agentworld.studies.repeats import RequestNotes, Requests
from agentworld.studies.responses import read_response
from agentworld.studies.seats import Observation, Seat, limit_public_events
from agentworld.world import PROTOCOL_VERSION, World
from agentworld_client.mcp.server import WorldServer, serving
from agentworld_client.mcp.tool_schemas import without_client_prefix
from agentworld_client.mcp.usage import find_outcome
from agentworld_core.ledger.genesis import genesis_hash


class Played(NamedTuple):
    """The world after the complete ``rounds``. The study is not finished if it lacks an answer for the next one."""

    world: World
    rounds: int
    is_finished: bool
    omitted_events: int = 0


async def play(design: Design, answers: RecordedAnswers, *, transcripts: Path) -> Played:
    """Play from round 1, and write the sealed transcripts to an empty directory."""
    # The state root that a rerun compares depends on the protocol version, and on the build of the rules.
    version = answers.record.setup["protocol_version"] if answers.record.answers else PROTOCOL_VERSION.get()
    context = contextvars.copy_context()
    context.run(PROTOCOL_VERSION.set, version)
    if answers.record.answers:
        context.run(RECORDED_BUILDS.set, await read_recorded_builds(answers.record.path.parent, answers.display))
        context.run(ACCEPTS_MISTAKES.set, True)
    world = context.run(create_world, design, is_new=not answers.record.answers)
    tools = [*(design.tools or ()), "-wait"]
    if not all(pattern.startswith("-") for pattern in tools):
        tools.append("look")
    # Only the notes name the models. A transcript's first line is sealed before round 1 and so affects the world's
    # random numbers, which must stay the same in a branch with another model.
    with without_client_prefix():
        async with (
            world.connect(agents=design.agents) as agents,
            serving(agents, record=transcripts, tools=tools) as server,
        ):
            setup = {name: getattr(design, name) for name in ("seed", "agents", "tools", "take_turns", "round_ms")}
            setup["protocol_version"] = version
            answers.begin(setup | {"genesis_hash": genesis_hash(await agents[0].client.genesis())})
            return await _Game(design, answers, world=world, server=server).play()


class _Game:
    def __init__(self, design: Design, answers: RecordedAnswers, *, world: World, server: WorldServer):
        self._design, self._answers, self._world, self._server = design, answers, world, server
        self._random = random.Random(design.seed)  # noqa: S311
        limit = limit_public_events(len(design.agents))
        self._seats = {agent: Seat(server, agent, limit=limit) for agent in design.agents}
        self._histories: dict[str, list[dict[str, str]]] = {agent: [] for agent in design.agents}
        self._notes = {agent: RequestNotes() for agent in design.agents}
        self._transcribed = {agent: Requests() for agent in design.agents}
        self._omitted = dict.fromkeys(design.agents, 0)  # in the latest turn
        self._total_omitted = self._incomplete_pages = 0

    async def play(self) -> Played:
        design, rounds, is_finished = self._design, 0, False
        while not is_finished and await self._play_round(rounds + 1):
            rounds += 1
            self._world.step(ms=design.round_ms)
            is_finished = bool(design.until is not None and design.until(self._world)) or rounds == design.rounds
        self._report_omissions()
        return Played(self._world, rounds, is_finished, self._total_omitted)

    async def _play_round(self, number: int) -> bool:
        """Play a round, and return False if an answer is missing."""
        order = self._random.sample(self._design.agents, len(self._design.agents))
        for group in [[agent] for agent in order] if self._design.take_turns else [order]:
            turns = [turn for agent in group if (turn := await self._start_turn(number, agent))]
            missing = [question for question, answer in turns if answer is None]
            received = await self._answers.ask(missing)
            if len(received) < len(missing):
                return False
            for question, answer in turns:
                await self._apply(answer or received[question.agent])
        return True

    async def _start_turn(self, number: int, agent: str) -> tuple[Question, Answer | None] | None:
        """Return an agent's question and its recorded answer, or None if its turn is skipped."""
        seat, answers = self._seats[agent], self._answers
        await asyncio.sleep(0)  # a series of observations would otherwise never let a signal's handler run
        tools = [tool for tool in await self._server.list_tools_as(agent) if tool.name != "look"]
        instructions = build_instructions(self._server.instructions or "", tools)
        # With one seed for all turns, agents that see the same would all give the same answer. A skipped turn draws its
        # seed too, so that skipping it does not change the other questions.
        seed = self._random.randrange(2**31)
        fields = {"response_format": build_response_format(tools), "seed": seed, **self._design.settings}

        def build_question(seen: Observation) -> Question:
            turn = Turn(agent, number, instructions, seen.text, [*self._histories[agent]], seen.view, [*seen.events])
            if (messages := build_messages(self._design.prompt, turn)) is None:
                return Question(number, agent, seen.text, None, None)
            request = {name: value for name, value in {"messages": messages, **fields}.items() if value is not None}
            return Question(number, agent, seen.text, request, self._notes[agent].build(request))

        seen = await seat.observe()
        question, answer, state_root = build_question(seen), None, self._world.state_root
        may_be_taken = question.request is not None or answers.is_copied(number)
        if seat.reads_pages and may_be_taken and (answers.is_old_rerun() or answers.has_old_answer(number, agent)):
            # Release 0.4.0 showed one page of the news. Its answers stay valid, but new requests show everything.
            page = await seat.observe_page(seen)
            old_question = question if page.text == seen.text else build_question(page)
            old_answer = answers.find(old_question, state_root=state_root)
            if answers.is_old_rerun() or (old_answer is not None and old_answer.format == 1):
                seen, question, answer = page, old_question, old_answer
        answer = answer or answers.find(question, state_root=state_root)
        if not answers.settle(question, answer):
            seat.reads_pages = False
            return None
        await seat.take_turn(seen)
        self._histories[agent].append({"role": "user", "content": question.observation})
        self._omitted[agent] = seen.omitted
        return question, answer

    async def _apply(self, answer: Answer) -> None:
        agent, reply, seat = answer.agent, read_response(answer.response, answer.format), self._seats[answer.agent]
        done = [await seat.call(*call) for call in reply.calls]
        seat.results = [result for result, _ in done]
        seat.complaint = describe_lost_turn(reply.failure, reply.error)
        self._histories[agent].append({"role": "assistant", "content": reply.text})
        requests = self._transcribed[agent]
        request = requests.shorten(answer.request) if answer.format > 2 else answer.request
        requests.add(answer.request)
        seat.note(request | answer.model_settings | reply.note | {"model": answer.model, "round": answer.round})
        calls = [
            {"tool": tool, "arguments": arguments, "result": result}
            for (tool, arguments), result in zip(reply.calls, seat.results, strict=True)
        ]
        outcome = find_outcome([outcome for _, outcome in done], reply.failure)
        self._answers.add_turn(PlayedTurn(answer, calls, outcome, reply.error, self._omitted[agent]))
        self._total_omitted += self._omitted[agent]
        if seat.reads_pages and self._omitted[agent]:
            self._incomplete_pages += 1
        summary = reply.error or " ".join([reply.text, *seat.results])
        self._answers.display.show_turn(answer.round, agent, summary=summary)

    def _report_omissions(self) -> None:
        if not self._total_omitted:
            return
        if self._incomplete_pages:
            cause = f"release 0.4.0 showed only a page of the news in {self._incomplete_pages:,} recorded turns"
            remedy = "run the study in a new directory to show all of them"
        else:
            cause = f"a turn shows only the latest {limit_public_events(len(self._seats)):,} public events"
            remedy = "summarize them in a view"
        notice = f"{self._total_omitted:,} events were left out of observations, because {cause}; {remedy}"
        self._answers.display.show_notice(f"{self._answers.record.path.parent}: {notice}")
