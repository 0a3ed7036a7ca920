"""Find the modules that subscribe to an action or event, and look ahead at the later actions of a step."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Hashable, Iterator, Sequence
from dataclasses import field
from functools import lru_cache

from agentworld_core.dataclass import dataclass
from agentworld_core.world.modules.manifest import ModuleManifest, Rule, glob_fuel
from agentworld_core.world.modules.module_table import ModuleTable, Subscribers
from agentworld_core.world.modules.output import Trigger

SUBSCRIBER_FUEL = 1_000
FILTER_RULE_FUEL = 1_000


@dataclass(frozen=True, slots=True)
class Route:
    """The modules that subscribe to some kinds at a stage, in order of their ids, before their filters are applied."""

    stage: str
    subscribers: Subscribers
    modules: tuple[ModuleManifest, ...]
    rule_count: int
    globs: tuple[Rule, ...]
    module_ids: frozenset[str]

    def fuel(self, trigger: Trigger) -> int:
        """Return the fuel that is charged for deciding which of these modules receive an action or event.

        It is the worst-case cost, in which every condition of every subscription filter is evaluated.
        """
        fuel = SUBSCRIBER_FUEL * len(self.modules) + FILTER_RULE_FUEL * self.rule_count
        for rule in self.globs:
            fuel += glob_fuel(rule, trigger.document)
        return fuel


@lru_cache(maxsize=1024)  # a module can emit a new kind with every event
def find_route(table: ModuleTable, stage: str, kinds: tuple[str, ...]) -> Route:
    """Return the route of the triggers that have these kinds."""
    subscribers = table.subscribers_of(stage, kinds)
    modules = tuple([module for module, _ in subscribers])
    rules = [rule for _, filters in subscribers for item in filters for rule in (*item.every, *item.some)]
    globs = tuple([rule for rule in rules if rule.operator == "glob"])
    return Route(stage, subscribers, modules, len(rules), globs, frozenset([module.module_id for module in modules]))


class Router:
    """Applies the filters of subscribers. Those for a trigger are evaluated at most once for each stage."""

    def __init__(self, check_deadline: Callable[[], None]):
        self._check_deadline = check_deadline
        self._filtered: dict[tuple[str, Trigger], list[ModuleManifest]] = {}

    def subscribers(self, route: Route, trigger: Trigger) -> Sequence[ModuleManifest]:
        """Return the modules of a route whose filters the trigger passes."""
        if not route.rule_count:
            return route.modules
        modules = self._filtered.get((route.stage, trigger))
        if modules is None:
            self._check_deadline()
            modules = self._filtered[route.stage, trigger] = [
                module
                for module, filters in route.subscribers
                if not filters or any(item.matches(trigger.document) for item in filters)
            ]
        return modules


@dataclass(slots=True)
class _Search:
    """The progress of one search through the actions of a step."""

    positions: list[int] = field(default_factory=list)  #: of the matches so far, ascending
    next_position: int = 0


class Lookahead:
    """Finds the later actions of a block that a module will probably be called for, so that it can be called ahead.

    ``count`` is the number of actions, and ``current`` returns the position of the one being executed. ``trigger_at``
    returns the action at a position, or None if modules will not see it.

    Each search continues where it stopped. Restarting at the current action could take time quadratic in the size of
    the block, for example if modules replace every action and no later one matches.
    """

    def __init__(self, count: int, *, current: Callable[[], int], trigger_at: Callable[[int], Trigger | None]):
        self._count, self._current, self._trigger_at = count, current, trigger_at
        self._triggers: dict[int, Trigger | None] = {}
        self._searches: dict[Hashable, _Search] = {}

    def following(self, key: Hashable, matches: Callable[[Trigger], bool]) -> Iterator[Trigger]:
        """Yield the actions after the current one for which ``matches`` is true.

        The progress of the search is cached under ``key``, so the same key must always come with the same condition.
        """
        search, current = self._searches.setdefault(key, _Search()), self._current()
        for index in range(bisect_right(search.positions, current), len(search.positions)):
            trigger = self._triggers[search.positions[index]]
            assert trigger is not None, "it has matched"
            yield trigger
        for position in range(max(search.next_position, current + 1), self._count):
            search.next_position = position + 1
            if position not in self._triggers:
                self._triggers[position] = self._trigger_at(position)
            trigger = self._triggers[position]
            if trigger is not None and matches(trigger):
                search.positions.append(position)
                yield trigger
