"""Run recorded actions and beats again, with their recorded state, payload, time and random numbers.

A recorded failure becomes a regression test::

    run = rerun("bug.tar", ACTION_ID, "lake.py")
    assert run.outcome.ok, run.traceback

The world is never changed. Its own code runs only in the sandbox; only the files that you pass run in this interpreter.
"""

from __future__ import annotations

import warnings
from pathlib import Path

from agentworld.chain import MemoryChain
from agentworld.debugging.block import rerun_block, rerun_target
from agentworld.debugging.history import check_heights, find_step, rerun_range
from agentworld.debugging.local_rules import Files, LocalRules
from agentworld.debugging.observing import Observer
from agentworld.debugging.results import LocalFile, Outcome, Rerun
from agentworld.debugging.summary import RangeSummary
from agentworld.fast.chain import FastChain
from agentworld.sources import open_source, run_to_completion
from agentworld.world import World
from agentworld_client.audit.history import Step
from agentworld_client.audit.inspector import check_trusted
from agentworld_core.errors import HashMismatch, InvalidField, NotAvailable, NotFound
from agentworld_core.ids import check_hash
from agentworld_core.messages import Receipt

__all__ = ["LocalFile", "Outcome", "Rerun", "find_changes", "rerun"]


def rerun(
    source: World | Path | str,
    target: Receipt | str | int,
    modules: Files = (),
    *,
    genesis_hash: str | None = None,
    token: str | None = None,
    ca_file: Path | str | None = None,
    **parameters: object,
) -> Rerun:
    """Run one recorded action or beat again. ``print``, ``breakpoint()`` and debuggers work in the given scripts.

    - ``source``: a node's address, an archive, a data directory or an in-process world.
    - ``target``: the id or the receipt of an action, or the height of a beat.
    - ``modules``: the files that replace the modules of the same names. Without any, the deployed code runs.

    The other arguments are as for ``World.from_source``. A failing rule raises no error, so check ``outcome.ok``.
    """
    rules = LocalRules(modules, parameters)
    wanted = target.action_id if isinstance(target, Receipt) else target
    if isinstance(wanted, str):
        wanted = check_hash(wanted.strip().lower(), field="action_id")

    async def read() -> Step:
        async with open_source(str(source), token=token, ca_file=ca_file) as opened:
            return await find_step(opened, await check_trusted(opened, genesis_hash), wanted)

    if isinstance(source, World):
        chain = _chain_of(source, genesis_hash)
        step = _step_at(chain, _find_height(chain, wanted))
    else:
        step = run_to_completion(read())
    return rerun_target(step, rules, target=wanted, observer=Observer(interactive=True))


def find_changes(
    source: World | Path | str,
    modules: Files,
    *,
    first: int = 1,
    last: int | None = None,
    genesis_hash: str | None = None,
    token: str | None = None,
    ca_file: Path | str | None = None,
    **parameters: object,
) -> list[Rerun]:
    """Return the actions and beats from height ``first`` to ``last`` whose outcome the given files would change.

    Each one is judged from its recorded state, so one change does not cause others. The rules run in the sandbox, and
    the results have no prints. The other arguments are as for ``rerun``.

    Raises NotFound if nothing in the range calls the files. Warns about a file that replaces no module.
    """
    files = [modules] if isinstance(modules, str | Path) else list(modules)
    if not files:
        raise InvalidField("is empty, so nothing could change", field="modules", remedy="pass the edited files")
    rules, summary = LocalRules(files, parameters), RangeSummary()

    async def read() -> None:
        async with open_source(str(source), token=token, ca_file=ca_file) as opened:
            genesis = await check_trusted(opened, genesis_hash)
            async for run in rerun_range(opened, genesis, rules, first=first, last=last):
                summary.add(run)

    if isinstance(source, World):
        chain = _chain_of(source, genesis_hash)
        for height in check_heights(first, last, source.height):
            for run in rerun_block(_step_at(chain, height), rules, native=False):
                summary.add(run)
    else:
        run_to_completion(read())
    for note in dict.fromkeys(note for _, file in summary.files if file.status == "new" for note in rules.notes[file]):
        warnings.warn(note, stacklevel=2)
    if not summary.checked:
        message = "nothing was checked, because no action or beat in the range calls these rules"
        raise NotFound(message, field="modules", remedy="choose other blocks or files")
    return summary.changes


def _chain_of(world: World, genesis_hash: str | None) -> MemoryChain:
    chain = world._chain  # noqa: SLF001 - the chain is not part of the public API
    if isinstance(chain, FastChain):
        remedy = "write an archive with world.verify(PATH), and pass its path"
        raise NotAvailable("a fast world has no signed blocks", field="source", remedy=remedy)
    if genesis_hash not in (None, chain.state.genesis_hash):
        raise HashMismatch(f"the world has {chain.state.genesis_hash}", field="genesis_hash", value=genesis_hash)
    return chain


def _find_height(chain: MemoryChain, target: str | int) -> int:
    if not isinstance(target, str):
        return check_heights(target, target, chain.state.height)[0]
    for bundle, _, receipts in chain.blocks:
        if any(receipt.action_id == target for receipt in receipts):
            return bundle.block.height
    raise NotFound("action not found in this world", field="action_id", value=target)


def _step_at(chain: MemoryChain, height: int) -> Step:
    """Return a block with the state before it. The latest chain state serves only to look up the governance keys."""
    bundle, events, _ = chain.blocks[height - 1]
    return Step(bundle, events, chain.state_at(height - 1), chain.state)
