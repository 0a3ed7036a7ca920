"""Compile module code before a block needs it. This only fills the sandbox's caches, so it changes no result.

A node that does not vote compiles code as soon as it is published. It executes a block only after the validators have
committed it. If it first compiled the code in the block with the proposal's dry run, it would start when the validators
have finished, and fall behind by that time.

Every node compiles the active modules when it receives a protocol upgrade that changes their machine code. A validator
proposes the upgrade only afterward, because it takes effect within a few blocks. The world keeps running meanwhile.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable

from agentworld_core.errors import AgentWorldError
from agentworld_core.ledger.chain import ChainState
from agentworld_core.messages import ActionEnvelope, BlockBundle, Directory
from agentworld_core.world.actions import parse_payload
from agentworld_core.world.modules.apply import read_artifact
from agentworld_core.world.modules.governance import ARTIFACT_PUT
from agentworld_core.world.modules.loading import load_module
from agentworld_core.world.modules.module_table import open_table
from agentworld_core.world.state import INSTRUMENTED_CODE, StateDraft, read_rules
from agentworld_node.ledger.ledger import Ledger

log = logging.getLogger(__name__)

MAX_WAITING = 4
"""Older uploads are forgotten. A block that needs their code compiles it."""
MAX_UPGRADE_DELAY_SECONDS = 120.0
"""An upgrade is proposed after this time in any case, because other membership changes wait behind it."""


class Precompiler:
    """Compiles the latest uploads and prepares upgrades in a thread. It calls ``on_prepared`` after the latter."""

    def __init__(self, ledger: Ledger, *, on_prepared: Callable[[], None] = lambda: None):
        self.is_preparing_upgrade = False
        self._on_prepared = on_prepared
        self._ledger = ledger
        self._waiting = deque[ActionEnvelope](maxlen=MAX_WAITING)
        self._has_work = asyncio.Event()

    def prepare(self, proposed: Directory) -> None:
        """Note a membership directory that waits for a block, and may upgrade the protocol version."""
        tree = self._ledger.chain.tree
        if read_rules(tree) < INSTRUMENTED_CODE <= proposed.rules and open_table(tree) is not None:
            self.is_preparing_upgrade = True
            self._has_work.set()

    def committed(self, bundle: BlockBundle) -> None:
        """Note the uploads of a block. Only the last piece of each sender can have completed its code."""
        pieces = {action.actor_id: action for action in bundle.batch.actions if self._is_accepted_upload(action)}
        if pieces:
            self._waiting.extend(pieces.values())
            self._has_work.set()

    def _is_accepted_upload(self, action: ActionEnvelope) -> bool:
        # A compiling node stays ready for longer while it is behind. A refused action must not extend that time.
        if action.action_kind != ARTIFACT_PUT:
            return False
        receipt = self._ledger.receipt(action.action_id)
        return receipt is not None and receipt.ok

    async def run(self) -> None:
        """Compile the code of the noted uploads and upgrades until canceled."""
        while True:
            await self._has_work.wait()
            self._has_work.clear()
            while self._waiting:
                await asyncio.to_thread(_compile, self._ledger.chain, self._waiting.popleft())
            if self.is_preparing_upgrade:
                await self._prepare_upgrade()

    async def _prepare_upgrade(self) -> None:
        log.info("compiling the active modules for protocol version %d", INSTRUMENTED_CODE)
        chain = self._ledger.chain
        try:
            if chain.sandbox is not None and (table := open_table(chain.tree)) is not None:
                async with asyncio.timeout(MAX_UPGRADE_DELAY_SECONDS):
                    for module in table.modules:
                        await asyncio.to_thread(load_module, chain.tree, chain.sandbox, module, instrumented=True)
        except (AgentWorldError, TimeoutError) as error:
            log.warning("did not compile all modules before the upgrade, so a block will wait for them: %r", error)
        self.is_preparing_upgrade = False
        self._on_prepared()


def _compile(chain: ChainState, piece: ActionEnvelope) -> None:
    """Load the code that a piece belongs to into the sandbox, if the state has all of it."""
    if chain.sandbox is None:
        return
    rules = read_rules(chain.tree)
    try:
        artifact = str(parse_payload(piece, rules=rules)["artifact"])
        if (code := read_artifact(StateDraft(chain.tree), artifact)) is not None:
            chain.sandbox.load(artifact, code, instrumented=rules >= INSTRUMENTED_CODE)
    except AgentWorldError as error:
        # The dry run of a proposal reports invalid code to its author, and a block that needs the code reports a fault.
        log.info("did not compile the code of action %s in advance: %s", piece.action_id, error)
