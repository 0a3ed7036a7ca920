"""The state of a simulated world, on which WorldModules, AgentKeys and limits act through the real kernel."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import pytest

from agentworld_client.errors import ActionNotTaken
from agentworld_control.modules.build import BuiltModule
from agentworld_control.proposals import submit
from agentworld_core.codec import decode_value
from agentworld_core.hashing import content_id
from agentworld_core.ledger.chain import governance_of
from agentworld_core.messages import ActionEnvelope, Directory
from agentworld_core.world.kernel import StepInput, step
from agentworld_core.world.modules.state_records import ActiveRecord, RegistryRecord
from agentworld_core.world.state import MAX_PROTOCOL_VERSION, AgentRecord
from agentworld_operator.fence import check_fence
from tests.unit.core.world.agents import empty_world
from tests.unit.core.world.modules.governed import FakeSandbox, manifest


class Ledger:
    """A state tree, with the part of a gateway client that the control plane uses for proposals."""

    def __init__(self, directories: Callable[[], Sequence[Directory]], now_ms: Callable[[], int]):
        self.tree = empty_world(rules=MAX_PROTOCOL_VERSION)
        self.height = 0
        self._directories = directories
        self._now_ms = now_ms
        self._sandbox = FakeSandbox()
        self._code: dict[str, bytes] = {}

    def build(self, module_id: str, source: bytes) -> BuiltModule:
        """Return the module that a build pod makes of a source. Its code is the source."""
        artifact = self._sandbox.add(source, lambda _input: {})
        self._code[artifact] = source
        return BuiltModule(source, manifest(module_id, artifact))

    def active_code(self, module_id: str) -> bytes | None:
        active = ActiveRecord.read(self.tree, module_id)
        record = RegistryRecord.read(self.tree, module_id, active.version) if active and active.version else None
        return None if record is None else self._code[record.manifest["wasm_hash"]]

    def agent_record(self, agent_id: str) -> Any:
        return self._read(AgentRecord.key(agent_id))

    def commit(self, actions: Sequence[ActionEnvelope]) -> None:
        check_fence()
        self.height += 1
        block = StepInput(
            height=self.height,
            time_ms=self._now_ms(),
            prev_block_hash=content_id(b"%d" % self.height),
            actions=actions,
            governance=governance_of(self._directories()[-1]),
        )
        result = step(self.tree, block, self._sandbox)
        self.tree = result.tree
        if refused := next((receipt for receipt in result.receipts if not receipt.ok), None):
            raise ActionNotTaken(refused.code, refused.message)

    def _read(self, key: bytes) -> Any:
        data = self.tree.get(key)
        return None if data is None else decode_value(data)

    # The interface of GatewayClient

    async def value(self, key: str) -> Any:
        return self._read(key.encode())

    async def state_entries(self, prefix: str, *, after: str = "", most: int | None = None) -> list[dict[str, str]]:
        items = [(key.decode(), data) for key, data in self.tree.items(prefix.encode())]
        return [{"key": key, "value_cbor": data.hex()} for key, data in items if key > after][:most]

    async def blob(self, artifact: str) -> bytes:
        return self._code[artifact]

    async def status(self) -> dict[str, Any]:
        return {"directory": {"epoch": len(self._directories())}}

    async def directory(self, epoch: int) -> Directory:
        return self._directories()[epoch - 1]


def submit_to_ledgers(patch: pytest.MonkeyPatch) -> None:
    """Let the control plane commit its actions to a ``Ledger``, in place of sending them to a gateway."""

    class Registration:
        def __init__(self, ledger: Ledger, agent: Any):
            self._ledger, self._agent = ledger, agent

        async def register(self) -> None:
            if self._ledger.agent_record(self._agent.actor_id) is None:
                self._ledger.commit([self._agent.act("agent.register", {"position": [0, 0]})])

    async def commit_all(ledger: Ledger, actions: Sequence[ActionEnvelope]) -> None:
        ledger.commit(actions)

    patch.setattr(submit, "ConnectedAgent", Registration)
    patch.setattr(submit, "commit_all", commit_all)
