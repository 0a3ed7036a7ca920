"""Problems that a test makes fake nodes report, on a cluster or on one machine."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import Any

from agentworld_client.nodes.status import NodeStatus


@dataclasses.dataclass(frozen=True, kw_only=True)
class Trouble:
    """The fields of NodeStatus that ``node`` reports, and those that all other nodes report."""

    node: str = ""
    own: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    others: Mapping[str, Any] = dataclasses.field(default_factory=dict)


class Troubles(dict[str, Trouble]):
    """The current troubles, by the reason with which a condition reports each."""

    def add_to(self, status: NodeStatus) -> NodeStatus:
        for trouble in self.values():
            status = dataclasses.replace(status, **(trouble.own if status.node_id == trouble.node else trouble.others))
        return status
