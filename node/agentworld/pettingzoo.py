"""A world as an environment of PettingZoo: in each step all agents act, and that is one block."""

from __future__ import annotations

import copy
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from gymnasium import spaces
from pettingzoo import ParallelEnv

from agentworld.world import World
from agentworld_client.events import Event

__all__ = ["WorldEnv"]


class WorldEnv(ParallelEnv):  # type: ignore[misc]  # PettingZoo is no package that we check types with
    """An environment with the rules of a world.

    A subclass says what a choice means (``action``), what an agent sees (``observe``) and what it gets (``rewards``).
    ``self.world`` is the ``World`` of this episode, which ends after ``rounds`` steps. ``step_ms`` pass in each. Copies
    have worlds of their own. ``strict`` is passed to each ``World``, so that a rule that fails raises RuleFailed.
    """

    metadata = {"name": "agentworld_v0", "render_modes": []}  # noqa: RUF012 - as PettingZoo has it
    render_mode = None

    def __init__(
        self,
        modules: Iterable[Path | str],
        agents: Sequence[str],
        *,
        action_space: spaces.Space[Any],
        observation_space: spaces.Space[Any],
        rounds: int = 100,
        step_ms: int = 0,
        strict: bool = False,
    ):
        self.possible_agents = list(agents)
        self.agents: list[str] = []
        self.world = World()
        self._modules = tuple(modules)
        self._spaces = dict.fromkeys(agents, (action_space, observation_space))
        self._rounds, self._step_ms = rounds, step_ms
        self._strict = strict
        self._seen: dict[str, Any] = {}
        self._seed: int | None = None
        self._episode = self._round = 0

    def __repr__(self) -> str:
        return f"<{type(self).__name__}: round {self._round} of {self._rounds} in {self.world!r}>"

    def __copy__(self) -> WorldEnv:
        return copy.deepcopy(self)

    def action(self, agent: str, choice: Any) -> tuple[str, dict[str, Any]] | None:
        """Returns kind and payload of the action that a choice stands for; None for doing nothing."""
        raise TypeError(f"{type(self).__name__} must say what {choice} means to {agent}")

    def observe(self, agent: str) -> Any:
        """Returns what an agent sees, such as a part of ``self.world.module_state("lake")``."""
        raise TypeError(f"{type(self).__name__} must say what {agent} sees")

    def rewards(self, events: Sequence[Event]) -> Mapping[str, float]:
        """Returns what the agents get for all that has happened in a step; who is not named gets nothing."""
        raise TypeError(f"{type(self).__name__} must say what {len(events)} events are worth")

    def action_space(self, agent: str) -> spaces.Space[Any]:
        return self._spaces[agent][0]

    def observation_space(self, agent: str) -> spaces.Space[Any]:
        return self._spaces[agent][1]

    def reset(
        self,
        seed: int | None = None,
        options: dict[str, Any] | None = None,  # noqa: ARG002 - there are none
    ) -> tuple[dict[str, Any], dict[str, dict[str, Any]]]:
        """Begins an episode in a fresh world: the first one of a seed, or else the next one."""
        if seed is None:
            self._episode += 1
        else:
            self._seed, self._episode = seed, 0
        self.world = World(self._modules, seed=f"{self._seed}/{self._episode}", strict=self._strict)
        self.agents, self._round = list(self.possible_agents), 0
        self._actors = dict(zip(self.agents, self.world.agents(self.agents), strict=True))
        self._seen = {name: self.observe(name) for name in self.agents}
        return self._seen, {name: {} for name in self.agents}

    def step(
        self, actions: Mapping[str, Any]
    ) -> tuple[dict[str, Any], dict[str, float], dict[str, bool], dict[str, bool], dict[str, dict[str, Any]]]:
        """Lets the agents act in one block; the info of each has its receipt, which says why it was refused.

        Who has left the world or was removed is terminated, with what it observed last.
        """
        names, before = self.agents, self.world.height
        meant = {name: found for name in names if (found := self.action(name, actions[name])) is not None}
        receipts = self.world.step(
            [self._actors[name].action(kind, **payload) for name, (kind, payload) in meant.items()], ms=self._step_ms
        )
        infos: dict[str, dict[str, Any]] = {name: {} for name in names}
        for name, receipt in zip(meant, receipts, strict=True):
            infos[name]["receipt"] = receipt
        rewards = dict.fromkeys(names, 0.0) | dict(self.rewards(self.world.events(start=before + 1)))
        left = {name: self.world.value(f"agent/{name}") is None for name in names}
        observations = self._seen = {name: self._seen[name] if left[name] else self.observe(name) for name in names}
        self._round += 1
        is_over = self._round >= self._rounds
        self.agents = [] if is_over else [name for name in names if not left[name]]
        return observations, rewards, left, dict.fromkeys(names, is_over), infos
