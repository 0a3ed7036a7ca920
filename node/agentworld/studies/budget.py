"""Count the tokens and the cost of a study, and compare them with its budgets."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping

from agentworld_client.mcp.usage import cost_in_millionths, find_prices, is_amount
from agentworld_core.errors import InvalidField

Prices = Mapping[str, tuple[float, float]]


class Budget:
    """The spending of the named models. A limit of None or infinity is no limit."""

    def __init__(self, models: Iterable[str], prices: Prices | None, *, tokens: float | None, cost: float | None):
        self.max_tokens, self.max_cost = _parse_limit(tokens, "token_budget"), _parse_limit(cost, "cost_budget")
        needs_prices = prices is not None or self.max_cost is not None
        self.prices = {name: _parse_prices(prices, name) for name in models} if needs_prices else None
        self._tokens, self._millionths = 0, 0.0
        self._model_without_usage: str | None = None

    def add(self, model: str, usage: Mapping[str, int] | None) -> None:
        """Count the usage of one answer."""
        if usage is None:
            self._model_without_usage = model
            return
        self._tokens += usage["input_tokens"] + usage["output_tokens"]
        if self.prices is not None:
            self._millionths += cost_in_millionths(usage, self.prices[model])

    @property
    def tokens(self) -> int | None:
        """The input and output tokens so far, or None if an answer had no usage."""
        return self._tokens if self._model_without_usage is None else None

    @property
    def cost(self) -> float | None:
        """The cost so far, or None if it is unknown."""
        return None if self.prices is None or self.tokens is None else self._millionths / 1_000_000

    def refusal(self) -> str | None:
        """Return the reason why no further request may be sent, or None."""
        if self.tokens is None and (self.max_tokens, self.max_cost) != (None, None):
            return f"the model {self._model_without_usage} reports no usage, so no budget can be kept; set it to inf"
        if self.max_tokens is not None and self._tokens >= self.max_tokens:
            return f"the token budget of {self.max_tokens:,.0f} is used up ({self._tokens:,} spent); raise it"
        if self.max_cost is not None and self.cost is not None and self.cost >= self.max_cost:
            return f"the cost budget of {self.max_cost:g} is used up ({self.cost:g} spent); raise it"
        return None

    def __str__(self) -> str:
        if self.tokens is None:
            return "usage unknown"
        return f"{self.tokens:,} tokens" if self.cost is None else f"{self.tokens:,} tokens, cost {self.cost:.4f}"


def _parse_limit(limit: float | None, field: str) -> float | None:
    if limit is None or limit == math.inf:
        return None
    if not is_amount(limit):
        raise InvalidField("must be a number of at least 0", field=field, value=limit)
    return float(limit)


def _parse_prices(prices: object, model: str) -> tuple[float, float]:
    if pair := find_prices(prices, model):
        return pair
    remedy = f"pass those of a million input and output tokens: --prices 0.15 0.60, or {{{model!r}: (0.15, 0.60)}}"
    raise InvalidField(f"are missing or invalid for the model {model}", field="prices", remedy=remedy)
