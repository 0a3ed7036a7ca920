"""A small committed chain with a counter module, for tests of the ledger and of nodes."""

from __future__ import annotations

from typing import Any

from agentworld_core.ledger.block import Execution
from agentworld_core.world.modules.apply import split_artifact
from agentworld_core.world.modules.state_records import read_manifest
from tests.unit.core.ledger.chains import VOTERS, Chain, make_genesis
from tests.unit.core.membership.worlds import first_directory
from tests.unit.core.world.agents import action, register
from tests.unit.core.world.modules.governed import FakeSandbox, manifest

CODE = b"counter"


def count(given: dict[str, Any]) -> Any:
    """Count the calls of this reducer in its state, and emit the count as an event."""
    counted = int(given["state"] or b"0") + 1
    return {"new_state": str(counted).encode(), "emits": [{"kind": "count.is", "payload": counted}]}


def a_sandbox() -> FakeSandbox:
    """Return a fake sandbox that can run the counter module but has not loaded it yet."""
    sandbox = FakeSandbox()
    sandbox.add(CODE, count)
    return sandbox


def module_chain(*, pause: int = 0) -> Chain:
    """Return a chain of five blocks in which governance activates a module that counts moves, and ada moves twice.

    ``pause`` inserts that many empty blocks between the upload of the code and the approval of its proposal.
    """
    sandbox = a_sandbox()
    artifact = sandbox.add(CODE, count)
    directory = first_directory(dict.fromkeys(VOTERS, 1), governance=("gov",))
    chain = Chain(make_genesis(directory), sandbox=sandbox)
    document = manifest("counter", artifact, kind="reducer", subscriptions=[{"event_kinds": ["agent.moved"]}])
    changes = {"register": [document], "activate": [{"module_id": "counter", "version": "1.0.0"}]}
    chain.commit(register("one", key="gov"), register("two", key="gov"), register("ada"))
    base = read_manifest(chain.state.tree).hash
    puts = [action("one", "artifact.put", piece, 1, key="gov") for piece in split_artifact(CODE)]
    chain.commit(*puts, action("one", "proposal.create", {"base": base, "changes": changes}, 2, key="gov"))
    for _ in range(pause):
        chain.commit()
    chain.commit(
        action("one", "proposal.shadow", {"proposal": 1}, 3, key="gov"),
        action("two", "proposal.approve", {"proposal": 1}, 1, key="gov"),
        action("one", "proposal.apply", {"proposal": 1}, 4, key="gov"),
    )
    assert all_ok(chain), [execution.receipts for execution in chain.executions]
    for nonce in (1, 2):
        move(chain, nonce)
    assert all_ok(chain)
    return chain


def move(chain: Chain, nonce: int) -> Execution:
    """Commit a block in which the agent ada moves."""
    return chain.commit(action("ada", "agent.move", {"to": [nonce, 0]}, nonce))


def all_ok(chain: Chain) -> bool:
    """Return whether every action in the chain succeeded."""
    return all(receipt.ok for execution in chain.executions for receipt in execution.receipts)
