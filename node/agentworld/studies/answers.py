"""Get the answers for a group of turns: from the record if it has them, and otherwise from the models."""

from __future__ import annotations

import asyncio
import json
import os
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from agentworld.studies.budget import Budget
from agentworld.studies.display import Display
from agentworld.studies.errors import StudyDiffers, StudyStopped
from agentworld.studies.journal import Answer, Journal, Record
from agentworld.studies.models import Model, ModelCaller, ModelFailed, name_of
from agentworld.studies.responses import read_response
from agentworld_client.mcp.notes import build_note

_BRANCH = "undo the change, or branch the study into a new directory"
_INTERRUPTED = "it was interrupted"


class Question(NamedTuple):
    """One turn that needs an answer."""

    round: int
    agent: str
    situation: str
    request: dict[str, Any]


class RecordedAnswers:
    """Takes answers from a record, after checking that they were given to the same questions."""

    def __init__(self, record: Record, display: Display):
        self.record, self.display = record, display
        self.unused = set(record.answers)
        self.stop_reason: str | Exception | None = None

    def begin(self, setup: dict[str, Any]) -> None:
        """Raise StudyDiffers if the recorded answers belong to another setup."""
        for name, value in setup.items():
            if self.record.answers and value != (recorded := self.record.setup.get(name)):
                change = f"{name} has changed {_contrast(recorded, value)}"
                if name == "genesis_hash":
                    change = "the rules, their parameters, the initial rows or the release of agent-world have changed"
                raise self.differs(change, "undo the change, or use a new directory")

    async def get(self, questions: Sequence[Question]) -> list[Answer] | None:
        """Return the answers in the order of the questions, or None if the study must stop without some of them."""
        missing = []
        for question in questions:
            if (answer := self.record.answers.get(question[:2])) is None:
                missing.append(question)
            else:
                self._check(question, answer)
                self.unused.remove(question[:2])
                self._count(answer)
        await self._ask(missing)
        if any(question[:2] not in self.record.answers for question in missing):
            return None
        return [self.record.answers[question[:2]] for question in questions]

    def differs(self, change: str, remedy: str) -> StudyDiffers:
        """Return the error for a difference from the record."""
        return StudyDiffers(change, field=str(self.record.path.parent), remedy=remedy)

    def _check(self, question: Question, answer: Answer) -> None:
        place = f"for {answer.agent} in round {answer.round}"
        if question.situation != answer.situation:
            remedy = "undo any change of the earlier answers, or of the code that acts on the world"
            raise self.differs(f"the world {place} differs from the record", remedy)
        if answer.round >= self.record.first_round and (request := build_note(question.request)) != answer.request:
            part = "settings have" if request["messages"] == answer.request["messages"] else "prompt has"
            raise self.differs(f"the {part} changed {place}, {_contrast(answer.request, request)}", _BRANCH)

    def _count(self, _answer: Answer) -> None:
        self.display.count_answer()

    async def _ask(self, questions: Sequence[Question]) -> None:
        if questions:
            self.stop_reason = "its record ends there, and the rerun matches up to that point"


class LiveAnswers(RecordedAnswers):
    """Asks each agent's model for the answers that the journal lacks.

    After a failure, no new request is sent. The requests in flight will be billed, so their answers are still saved.
    """

    def __init__(
        self,
        journal: Journal,
        display: Display,
        *,
        models: Mapping[str, Model],
        budget: Budget,
        options: dict[str, Any],
        stop: asyncio.Event,
    ):
        super().__init__(journal, display)
        self._journal, self._budget, self._options, self._interrupt = journal, budget, options, stop
        distinct = {id(model): model for model in models.values()}
        callers = {key: ModelCaller(model, on_wait=display.show_wait) for key, model in distinct.items()}
        identities = {key: _identify(model) for key, model in distinct.items()}
        self._callers = {agent: callers[id(model)] for agent, model in models.items()}
        self._identities = {agent: identities[id(model)] for agent, model in models.items()}
        recorded = journal.options.get("model_hashes", {})
        used = {answer.model for answer in journal.answers.values() if answer.round >= journal.first_round}
        hashes = options["model_hashes"]
        self._edited = sorted(name for name in used & hashes.keys() & recorded.keys() if hashes[name] != recorded[name])

    def begin(self, setup: dict[str, Any]) -> None:
        super().begin(setup)
        self._journal.begin(setup, self._options)
        if self.unused:
            self.display.show_notice(f"{self.record.path.parent}: reusing {len(self.unused)} recorded answers")

    def check_edits(self) -> None:
        """Raise StudyDiffers if a model was edited and no answer was missing. The result is that of the old model."""
        if self._edited:
            name = self._edited[0]
            remedy = f"use a new directory, or keep the recorded answers by setting the model's `name` to {name!r}"
            raise self.differs(f"the model {name} has changed since it gave its answers", remedy)

    def _check(self, question: Question, answer: Answer) -> None:
        super()._check(question, answer)
        recorded, current = (answer.model, answer.model_settings), self._identities[answer.agent]
        if answer.round >= self.record.first_round and recorded != current:
            change = _contrast(recorded, current) if recorded[0] == current[0] else _contrast(recorded[0], current[0])
            raise self.differs(f"the model of {answer.agent} has changed {change}", _BRANCH)

    def _count(self, answer: Answer) -> None:
        reply = read_response(answer.response)
        is_rejected_prompt = reply.failure == "filtered" and reply.usage is None  # no model has read it
        if answer.round >= self.record.first_round and not is_rejected_prompt:
            self._budget.add(answer.model, reply.usage)
        self.display.count_answer(str(self._budget))

    async def _ask(self, questions: Sequence[Question]) -> None:
        if self._interrupt.is_set() and self.unused:  # transcripts that end here would replace longer ones
            raise StudyStopped(f"the study has stopped: {_INTERRUPTED}")
        if not questions:
            return
        while self._edited:  # the edit may be the repair that lets the study continue
            origin = f"an earlier version of the model {self._edited.pop()}"
            self.display.show_notice(f"{self.record.path.parent}: the recorded answers are from {origin}")
        self._journal.confirm_start()
        waiting = iter(questions)
        watching = asyncio.create_task(self._stop_at_interrupt())
        try:
            workers = [self._work(waiting) for _ in questions[: self._options["concurrency"]]]
            for error in filter(None, await asyncio.gather(*workers, return_exceptions=True)):
                if not isinstance(error, asyncio.CancelledError):  # _work has stopped the study for that
                    raise error
        finally:
            watching.cancel()

    async def _stop_at_interrupt(self) -> None:
        await self._interrupt.wait()
        self._stop(_INTERRUPTED)

    async def _work(self, waiting: Iterator[Question]) -> None:
        for number, agent, situation, request in waiting:
            if reason := self.stop_reason or self._budget.refusal():
                self._stop(reason)
                return
            try:
                answer = Answer(number, agent, situation, *self._identities[agent], build_note(request))
                answer = answer._replace(response=await self._callers[agent].ask(request))
                self._journal.add(answer)
                self._count(answer)
            except ModelFailed as error:
                self._stop(error)
            except BaseException as error:
                self._stop(f"the request for {agent} ended with {type(error).__name__}")
                raise

    def _stop(self, reason: str | Exception) -> None:
        if self.stop_reason is None:
            self.stop_reason = reason
            for caller in self._callers.values():
                caller.stop()


def _identify(model: Model) -> tuple[str, dict[str, Any]]:
    settings = getattr(model, "settings", None)
    return name_of(model), build_note({"settings": settings if isinstance(settings, Mapping) else {}})["settings"]


def _contrast(recorded: object, current: object) -> str:
    """Quote two values around their first difference."""
    texts = [json.dumps(value, sort_keys=True) for value in (recorded, current)]
    start = max(0, len(os.path.commonprefix(texts)) - 25)  # noqa: RUF071 - these are not paths
    return "from `{}` to `{}`".format(*(text[start : start + 60] for text in texts))
