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
from agentworld.debugging.deleted_migrations import add_deleted_migrations, list_needed_heights
from agentworld.debugging.history import check_heights, find_step, may_need_conversion, prepare_step, rerun_range
from agentworld.debugging.local_rules import Files, LocalRules
from agentworld.debugging.observing import Observer
from agentworld.debugging.results import LocalFile, Outcome, Rerun
from agentworld.debugging.summary import RangeSummary
from agentworld.fast.chain import FastChain
from agentworld.sources import open_source, run_to_completion
from agentworld.world import World
from agentworld_client.audit.history import Step
from agentworld_client.audit.inspector import check_trusted
from agentworld_client.query.short_ids import match_among, parse_id
from agentworld_core.errors import HashMismatch, InvalidField, NotAvailable, NotFound
from agentworld_core.messages import Receipt
from agentworld_core.world.tree import Tree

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
    - ``target``: the receipt of an action, its id or the first 8 digits of it, or the height of a beat.
    - ``modules``: the files that replace the modules of the same names. Without any, the deployed code runs.

    The other arguments are as for ``World.from_source``. A failing rule raises no error, so check ``outcome.ok``.
    """
    rules = LocalRules(modules, parameters)
    wanted = target.action_id if isinstance(target, Receipt) else target
    if isinstance(wanted, str):
        wanted = parse_id(wanted, field="action_id")

    async def read() -> Step:
        async with open_source(str(source), token=token, ca_file=ca_file) as opened:
            genesis = await check_trusted(opened, genesis_hash)
            found = await find_step(opened, genesis, wanted)
            await prepare_step(opened, genesis, rules=rules, step=found, target=wanted)
            return found

    if isinstance(source, World):
        chain = _chain_of(source, genesis_hash)
        step = _step_at(chain, _find_height(chain, wanted))
        if may_need_conversion(step, rules, wanted):
            _read_deleted_migrations(chain, rules, step.before)
    else:
        step = run_to_completion(read())
    if isinstance(wanted, str):
        action_ids = {action.action_id for action in step.bundle.batch.actions}
        wanted = match_among(wanted, action_ids, field="action_id") or wanted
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

    Each one is judged from its recorded state, so one change does not cause others. The outcomes come from the
    sandbox, and have no prints. The other arguments are as for ``rerun``.

    Raises NotFound if nothing in the range calls the files. Warns about a file that replaces no module, about edited
    code that never ran, and about new migrations that delete more rows than they add.
    """
    files = [modules] if isinstance(modules, str | Path) else list(modules)
    if not files:
        raise InvalidField("is empty, so nothing could change", field="modules", remedy="pass the edited files")
    rules, summary = LocalRules(files, parameters, rebuilds=True), RangeSummary()

    async def read() -> None:
        async with open_source(str(source), token=token, ca_file=ca_file) as opened:
            genesis = await check_trusted(opened, genesis_hash)
            async for run in rerun_range(opened, genesis, rules, first=first, last=last, summary=summary):
                summary.add(run)

    if isinstance(source, World):
        chain = _chain_of(source, genesis_hash)
        heights = check_heights(first, last, source.height)
        _read_deleted_migrations(chain, rules, chain.state_at(first - 1))
        summary.prepare(rules, chain.state_at(heights[-1]))
        for height in heights:
            for run in rerun_block(_step_at(chain, height), rules, native=False, coverage=summary.coverage):
                summary.add(run)
    else:
        run_to_completion(read())
    for note in dict.fromkeys(note for _, file in summary.files if file.status == "new" for note in rules.notes[file]):
        warnings.warn(note, stacklevel=2)
    if not summary.checked:
        message = "nothing was checked, because no action or beat in the range calls these rules"
        raise NotFound(message, field="modules", remedy="choose other blocks or files")
    if summary.lost_rows:
        warnings.warn(summary.describe_loss(), stacklevel=2)
    if unchecked := summary.unchecked:
        warnings.warn("; ".join(each.describe() for each in unchecked), stacklevel=2)
    return summary.changes


def _chain_of(world: World, genesis_hash: str | None) -> MemoryChain:
    chain = world._chain  # noqa: SLF001 - the chain is not part of the public API
    if isinstance(chain, FastChain):
        remedy = "write an archive with world.verify(PATH), and pass its path"
        raise NotAvailable("a fast world has no signed blocks", field="source", remedy=remedy)
    if genesis_hash not in (None, chain.state.genesis_hash):
        raise HashMismatch(f"the world has {chain.state.genesis_hash}", field="genesis_hash", value=genesis_hash)
    return chain


def _read_deleted_migrations(chain: MemoryChain, rules: LocalRules, before: Tree) -> None:
    heights = list_needed_heights(rules, before=before, latest=chain.state.tree)
    states = {height: chain.state_at(height) for height in heights}
    add_deleted_migrations(rules, before=before, latest=chain.state.tree, states=states)


def _find_height(chain: MemoryChain, target: str | int) -> int:
    if not isinstance(target, str):
        return check_heights(target, target, chain.state.height)[0]
    heights = {item.action_id: item.height for *_, receipts in reversed(chain.blocks) for item in receipts}
    if action_id := match_among(target, heights, field="action_id"):
        return heights[action_id]
    raise NotFound("action not found in this world", field="action_id", value=target)


def _step_at(chain: MemoryChain, height: int) -> Step:
    """Return a block with the state before it. The latest chain state serves only to look up the governance keys."""
    bundle, events, _ = chain.blocks[height - 1]
    return Step(bundle, events, chain.state_at(height - 1), chain.state)
