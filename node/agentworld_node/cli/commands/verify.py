"""Commands that audit: verify, diff, compare, export, import."""

from __future__ import annotations

import shlex
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from typing import Annotated, Any

import typer
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn
from rich.text import Text

from agentworld_client.audit.archive import ArchiveSource
from agentworld_client.audit.divergence import Comparison, Divergence, Verdict, compare
from agentworld_client.audit.export import export as export_archive
from agentworld_client.audit.fork_comparison import Futures, compare_futures
from agentworld_client.audit.inspector import check_trusted
from agentworld_client.audit.state_diff import KeyChange, changes_between
from agentworld_client.audit.state_summary import compare_outcomes
from agentworld_client.audit.verifier import BundleStore, VerificationReport, Verifier
from agentworld_client.errors import is_address, without_credentials
from agentworld_client.gateway import GatewayClient
from agentworld_client.source import WorldSource
from agentworld_core.errors import AgentWorldError, NotFound
from agentworld_core.ids import is_hash
from agentworld_core.world.modules.sandbox import Sandbox
from agentworld_node.cli.app import DEFAULT_GATEWAY, NODE_DATA, NOT_VERIFIED, Answer, Gateway, app, command
from agentworld_node.cli.output import console, errors, outcome_text, print_pairs, print_rows, value_text
from agentworld_node.ledger.archive_import import import_archive
from agentworld_node.ledger.offline import FolderSource

# Opens what an auditor reads from: a node by its address, a data folder or an archive on this machine.

SourceArgument = Annotated[
    str | None,
    typer.Argument(metavar="SOURCE", help="An address, a data folder or an archive; default: the node of --gateway."),
]
SourceOption = Annotated[
    str | None,
    typer.Option("--source", "-s", help="A data folder or an archive to read instead of the node of --gateway."),
]
Advance = Callable[[int, int], None]
"""Called with the height that is done and the height that is wanted."""


@asynccontextmanager
async def open_source(place: str) -> AsyncIterator[WorldSource]:
    """Yields the source at an address or path; raises NotFound when there is nothing of the kind."""
    if _is_remote(place):
        async with GatewayClient(place) as client:
            yield client
        return
    source = _local(Path(place))
    try:
        yield source
    finally:
        source.close()


def _is_remote(place: str) -> bool:
    return place.lower().startswith(("http://", "https://")) or (not Path(place).exists() and is_address(place))


def _local(path: Path) -> ArchiveSource | FolderSource:
    if path.is_file():
        return ArchiveSource(path)
    if not path.is_dir():
        remedy = "give a node's address, a data folder or an archive"
        raise NotFound("there is no such folder or file", field="source", value=path, remedy=remedy)
    return FolderSource(path)


def new_sandbox() -> Sandbox:
    """Returns what runs the modules of a world that is executed again on this machine."""
    # Late, because most commands run no module.
    from agentworld_sandbox import WasmSandbox

    return WasmSandbox()


@contextmanager
def progress_bar(what: str) -> Iterator[Advance]:
    """Shows on a terminal how far a walk through the heights has come; elsewhere it shows nothing."""
    bar = Progress(
        TextColumn(what), BarColumn(), MofNCompleteColumn(), TimeElapsedColumn(), console=errors,
        transient=True, disable=not errors.is_terminal,
    )  # fmt: skip
    with bar:
        task = bar.add_task(what, total=None)
        yield lambda done, goal: bar.update(task, completed=done, total=goal)


def _genesis_hash(text: str | None) -> str | None:
    if text is None:
        return None
    if not is_hash(text := text.strip().lower()):
        raise typer.BadParameter("must be a content id: 64 hex digits")
    return text


Region = Annotated[str, typer.Option("--region", help="Region of the bucket, where its URL does not say it.")]
GenesisHash = Annotated[
    str | None,
    typer.Option(
        "--genesis-hash",
        "--genesis",
        metavar="HASH",
        callback=_genesis_hash,
        help="Hash of the genesis you trust; without it the one there.",
    ),
]


@command(app)
async def verify(
    source: SourceArgument = None,
    *,
    replay: Annotated[
        bool, typer.Option("--replay", help="Also execute every batch again and compare every root.")
    ] = False,
    genesis_hash: GenesisHash = None,
    start: Annotated[
        int,
        typer.Option("--from", min=1, help="First height to check; what is before it is taken from a signed snapshot."),
    ] = 1,
    up_to: Annotated[
        int | None, typer.Option("--to", "--height", min=0, help="Last height to check; default: the newest.")
    ] = None,
    store: Annotated[
        Path | None, typer.Option("--store", metavar="FOLDER", help="Folder to keep fetched blocks in.")
    ] = None,
    gateway: Gateway = DEFAULT_GATEWAY,
) -> Answer:
    """Check every hash, link, signature and certificate of a world; with --replay also every state root.

    Trusts nothing but the genesis document: give its hash with --genesis-hash. Exit codes: 0 everything is right, 4 the
    first wrong height is named, with the object and field, and with --replay the first action whose result is another;
    3 no answer, or the height is not there yet; 1 the source cannot be read; 2 wrong usage.
    """
    async with open_source(source or gateway) as place:
        verifier = Verifier(
            await place.genesis(),
            replay=replay,
            store=None if store is None else BundleStore(store),
            trusted_genesis=genesis_hash,
            sandbox=new_sandbox() if replay else None,
        )
        with progress_bar("replaying" if replay else "verifying") as advance:
            report = await verifier.verify(place, start=start, up_to=up_to, progress=advance)
        if isinstance(place, ArchiveSource):
            place.check_rest(verifier.chain)
    return Answer(report.as_dict(), lambda: _print_report(report, pinned=genesis_hash is not None))


def _print_report(report: VerificationReport, *, pinned: bool) -> None:
    replay = report.replayed
    how = "hashes, links, signatures, certificates" + (", every batch executed again" if replay else "")
    print_pairs(
        "Verified and replayed" if replay else "Verified",
        [
            ("world", report.world_id),
            ("genesis", report.genesis_hash + ("" if pinned else "  (as it is there; pin it: --genesis-hash)")),
            ("governance keys", ", ".join(report.governance_keys)),
            ("heights", f"{report.from_height} to {report.height}"),
            ("checked", how),
            ("actions", report.actions),
            ("directory epoch", report.epoch),
            *(
                ("new validators", f"from height {height} on, brought in by governance alone")
                for height in report.renewals
            ),
            ("signed by", ", ".join(report.signers) or "no validator: no block was checked"),
            ("state root", report.state_root + ("" if replay else "  (as the quorum signed it; --replay proves it)")),
            ("blocks", f"{report.fetched_blocks} read, {report.stored_blocks} from the store"),
        ],
    )


@command(app)
async def diff(
    start: Annotated[int, typer.Argument(metavar="HEIGHT", min=0, help="The state after this height; 0: the genesis.")],
    end: Annotated[int, typer.Argument(metavar="HEIGHT", min=0, help="The state to compare it with.")],
    *,
    everything: Annotated[
        bool, typer.Option("--all", help="Also show counters and used nonces (JSON always has them).")
    ] = False,
    genesis_hash: GenesisHash = None,
    source: SourceOption = None,
    gateway: Gateway = DEFAULT_GATEWAY,
) -> Answer:
    """Show what changed in the state between two heights, and the last event that touched each key.

    Both states are rebuilt from journals whose hashes, certificates and state roots are checked; the source is not
    believed. Exit code 4 names the first height that is wrong.
    """
    async with open_source(source or gateway) as place:
        genesis = await check_trusted(place, genesis_hash)
        with progress_bar("replaying journals") as advance:
            found = await changes_between(place, genesis, start, end, progress=advance)

    def for_people() -> None:
        shown = [item for item in found.keys if everything or item.group not in ("meta", "near", "nonce", "rows")]
        console.print(f"[bold]Height {start} to {end}[/]: state root {found.from_root} to {found.to_root}")
        if shown:
            columns = ["", "Key", "What", "Events", "Last event", "Height", "Action"]
            print_rows(columns, [_change_row(item) for item in shown])
        elif not found.keys:
            console.print("nothing changed")
        if hidden := len(found.keys) - len(shown):
            console.print(f"[dim]and {hidden} keys of counters and used nonces; --all shows them[/]")

    return Answer(found.as_dict(), for_people)


@command(app)
async def export(
    file: Annotated[Path, typer.Argument(help="The archive to write; it must not exist.")],
    *,
    height: Annotated[
        int | None, typer.Option("--to", "--height", min=0, help="Last height; default: the newest.")
    ] = None,
    genesis_hash: GenesisHash = None,
    source: SourceOption = None,
    gateway: Gateway = DEFAULT_GATEWAY,
) -> Answer:
    """Write a world up to a height into one archive, replaying it, so that only what is right is exported.

    The archive is a plain tar file with fixed bytes: the same blocks and certificates give the same hash.
    """
    async with open_source(source or gateway) as place:
        with progress_bar("exporting") as advance:
            report = await export_archive(
                place,
                file,
                height=height,
                trusted_genesis=genesis_hash,
                sandbox=new_sandbox(),
                progress=advance,
            )
    facts = report.as_dict()
    return Answer(facts, lambda: print_pairs("Exported", [(name.replace("_", " "), facts[name]) for name in facts]))


@command(app, "import")
async def import_(
    file: Annotated[Path, typer.Argument(help="An archive that `agentworld export` has written.")],
    data: Annotated[
        Path, typer.Option(*NODE_DATA, "-d", metavar="FOLDER", help="The data folder to make; it must be new or empty.")
    ],
    genesis_hash: GenesisHash = None,
) -> Answer:
    """Make the data folder of a node from an archive; everything is verified and replayed before it is put in place.

    `inspect`, `verify`, `diff` and `export` read it. It has no keys and no votes, so a validator that starts from it
    first recovers its votes from the other members. If the command is interrupted, run it again: it resumes.
    """
    with progress_bar("importing") as advance:
        report = await import_archive(file, data, trusted_genesis=genesis_hash, sandbox=new_sandbox(), progress=advance)

    def for_people() -> None:
        _print_report(report, pinned=genesis_hash is not None)
        console.print(
            f"look at it: agentworld inspect state meta --source {shlex.quote(str(data))}\n"
            "no block can be added to it: an archive holds no keys; a world goes on from its own folder, with `up`",
            markup=False,
        )

    return Answer(report.as_dict(), for_people)


def _change_row(item: KeyChange) -> tuple[object, ...]:
    sign = {"added": Text("+", "green"), "removed": Text("-", "red"), "changed": Text("~", "yellow")}[item.change]
    last = item.last
    action = last.action_id or None
    return sign, item.key, _what(item), item.events, last.kind, last.height, action


def _what(item: KeyChange) -> str:
    """Returns the fields that differ, or the whole value of what was added or removed."""
    if isinstance(item.before, dict) and isinstance(item.after, dict):
        names = [name for name in item.after if item.before.get(name) != item.after[name]]
        return ", ".join(f"{name}: {_brief(item.before.get(name))} → {_brief(item.after[name])}" for name in names)
    value = item.after if item.before is None else item.before
    if isinstance(value, dict):
        return ", ".join(f"{name}: {_brief(part)}" for name, part in value.items())
    return _brief(value)


def _brief(value: Any, limit: int = 66) -> str:
    return value_text(value, limit=limit).replace("\n", r"\n")


@command(app, "compare")
async def compare_(
    other: Annotated[str, typer.Argument(metavar="OTHER", help="An address, a data folder or an archive.")],
    *,
    replay: Annotated[
        bool, typer.Option("--replay", help="Also execute both blocks where they part, and say which one is right.")
    ] = False,
    up_to: Annotated[
        int | None, typer.Option("--to", min=0, help="Last height to compare; default: the last that both have.")
    ] = None,
    rows: Annotated[
        int,
        typer.Option("--rows", min=0, help="Differences to show of each table; with 0 the states are not read at all."),
    ] = 5,
    source: SourceOption = None,
    gateway: Gateway = DEFAULT_GATEWAY,
) -> Answer:
    """Find the first height, and the first action there, at which two sources of a world part.

    Reads about log2(height) blocks of each and believes neither. Of a world and the one that `agentworld fork` made it
    from, it finds the first action since then that is another one, or that came out otherwise. Of two
    futures it then reads and verifies the newest states, and says what has become of both, in numbers and rows.

    Exit codes: 0 they agree up to the last height that both have, 4 they part, or one contradicts itself; 3 no answer;
    1 a source cannot be read; 2 wrong usage.
    """
    async with open_source(source or gateway) as one, open_source(other) as second:
        with progress_bar("comparing") as advance:
            futures = await compare_futures(one, second, progress=advance)
            if futures is not None:
                became = await _outcome(one, second, None, rows, advance)
                return Answer(
                    {**futures.as_dict(), "outcome": became},
                    lambda: _print_futures(futures, became, sources=(source or gateway, other)),
                    exit_code=0 if futures.parted is None else NOT_VERIFIED,
                )
            found = await compare(
                one,
                second,
                replay=replay,
                sandbox=new_sandbox() if replay else None,
                up_to=up_to,
                progress=advance,
            )
            became = None if found.divergence is None else await _outcome(one, second, up_to, rows, advance)
    parted = None if found.divergence is None else found.divergence.as_dict()
    facts = {"agreed": found.agreed, "compared": found.compared, "probes": found.probes, "divergence": parted}
    return Answer(
        {**facts, "outcome": became},
        lambda: _print(found, (source or gateway, other), became),
        exit_code=0 if parted is None else NOT_VERIFIED,
    )


async def _outcome(
    one: WorldSource, other: WorldSource, up_to: int | None, rows: int, advance: Advance
) -> dict[str, Any] | None:
    """Returns what has become of two worlds, or why that is not known: where they part is worth saying without it."""
    try:
        return await compare_outcomes(one, other, up_to=up_to, most=rows, progress=advance) if rows else None
    except AgentWorldError as error:
        return {"error": error.as_dict()}


def _print_outcome(found: dict[str, Any] | None, names: tuple[str, str]) -> None:
    if found is None:
        return
    if error := found.get("error"):
        says = ": ".join(str(error[name]) for name in ("field", "message", "remedy") if name in error)
        console.print(Text(f"\nWhat became of them is not known: {says}"))
        return
    lines: list[tuple[object, ...]] = [("height", *found["heights"])]
    for part in found["parts"]:
        kind, *where = part["part"].split("/")
        title = _PARTS[kind].format(*where)
        if "counts" in part:
            lines.append((Text(f"{title}: {part['differing']} not the same", "bold"), *part["counts"]))
        else:
            lines.append((Text(title, "bold"), "", ""))
        for field in part.get("numbers", ()):
            sums = [it and "{sum} in all, {least} to {most}".format(**it) for it in field["values"]]
            lines.append((f"  {_brief('.'.join(field['path']) or 'value')}", *sums))
        for item in part["differences"]:
            name = _brief(f"{item['key']} {'.'.join(item['path'])}".strip() or "all of it")
            values = (_brief(item[side], 48) if side in item else None for side in ("one", "other"))
            lines.append((f"  {name}", *values))
        lines += [("  … --rows shows more", "", "")] if part["more"] else []
    console.print()
    print_rows(["What became of them", *names], lines)
    if found["more_keys"]:
        console.print(f"and {found['more_keys']} rows in further tables")
    if not found["parts"]:
        console.print("agents, objects and what modules keep are the same")


_PARTS = {
    "active": "modules", "agent": "agents", "object": "objects", "resource": "resources",
    "modstate": "state of {}", "row": "{1} of {0}",
}  # fmt: skip


def _choose_titles(worlds: tuple[str, str], sources: tuple[str, str]) -> tuple[str, str]:
    """Return distinct titles for two worlds. The runs of a paired study have one name, to get equal random numbers."""
    if worlds[0] != worlds[1]:
        return worlds
    first, second = (without_credentials(source) if is_address(source) else source for source in sources)
    if first == second:
        first, second = "first", "second"
    return f"{worlds[0]} ({first})", f"{worlds[1]} ({second})"


def _print_futures(found: Futures, outcome: dict[str, Any] | None, *, sources: tuple[str, str]) -> None:
    titles = _choose_titles(found.worlds, sources)
    origin, (one, other) = found.origin, titles
    pairs: list[tuple[str, object]] = [("the same up to", f"{origin.world_id}, height {origin.height}")]
    if origin.world_id in found.worlds:
        pairs = [("the same up to", f"{pairs[0][1]}, state root {origin.state_root}")]
    elif not found.other_keys:  # only the earlier world could say whose keys they are
        says = (
            f"state root {origin.state_root}; {origin.world_id} has another one if a program gave its agents new keys"
        )
        pairs.append(("both begin with", says))
    pairs += [("but for", "the keys of agents, as in a program")] if found.other_keys else []
    for name, rules in zip(titles, found.modules, strict=True):
        pairs += [(f"new rules of {name}", ", ".join(rules))] if rules else []
    for module, values in found.parameters.items():
        says = ", ".join(f"{name} is {it[0]} in {one} and {it[1]} in {other}" for name, it in values.items())
        pairs.append(
            ("rules differ only in" if found.only_parameters else "rules differ, also in", f"{module}: {says}")
        )
    pairs.append(("alike since then", f"{found.alike} actions, with what came of them"))
    for name, deed in zip(titles, found.parted or (), strict=False):
        action = deed.as_dict()
        does = f"{action['actor_id']} {action['kind']} {value_text(action['payload'], limit=66)}"
        pairs.append((f"then {name}", f"height {action['height']}: {does}: {outcome_text(action)}"))
    print_pairs("Two futures" if found.parted else "Two futures, the same so far", pairs)
    _print_outcome(outcome, titles)


def _print(found: Comparison, names: tuple[str, str], outcome: dict[str, Any] | None) -> None:
    parted = found.divergence
    if parted is None:
        console.print(f"The same up to height {found.agreed} (heights compared: {found.probes})")
        return
    pairs: list[tuple[str, object]] = [
        ("the same up to", f"height {found.agreed}, block {parted.parent_hash}"),
        ("one", f"{names[0]}: block {parted.block_hashes[0]}, state root {parted.state_roots[0]}"),
        ("the other", f"{names[1]}: block {parted.block_hashes[1]}, state root {parted.state_roots[1]}"),
        ("fields that differ", ", ".join(parted.fields)),
        ("first action", _action(parted)),
    ]
    pairs += [
        (f"executed: {name}", _verdict(verdict))
        for name, verdict in zip(("one", "the other"), parted.verdicts, strict=False)
    ]
    title = f"They part at height {parted.height} (found by comparing {found.probes} of {found.compared} heights)"
    print_pairs(title, pairs)
    _print_outcome(outcome, ("one", "the other"))


def _action(parted: Divergence) -> str:
    if parted.position >= 0:
        one, other = (action or "nothing" for action in parted.actions)
        return f"the batches differ from position {parted.position} on: one has {one}, the other {other}"
    if parted.difference is not None:
        return str(parted.difference)
    return "the batches are the same; the sources do not show their journals and receipts, or these are the same too"


def _verdict(verdict: Verdict) -> str:
    if verdict.right:
        return "right: execution and the quorum's certificate agree"
    return verdict.error if verdict.difference is None else f"{verdict.error}; {verdict.difference}"
