"""The ``agentworld fork`` command, which creates a new world from the state of another at any height."""

from __future__ import annotations

import dataclasses
import shlex
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from agentworld_cli.app import Answer, app, command
from agentworld_cli.formats import print_line
from agentworld_cli.genesis_options import FuelLimit, Seed, genesis_fields
from agentworld_cli.history_options import find_height, parse_moment
from agentworld_cli.local.world_choice import minimal_manifests
from agentworld_cli.local_worlds import default_base_dir, world_arguments
from agentworld_cli.options import (
    DEFAULT_GATEWAY,
    BucketOption,
    CredentialFiles,
    Gateway,
    GenesisHash,
    Region,
    Settings,
    SourceOption,
)
from agentworld_cli.output import print_pairs
from agentworld_cli.progress import catch_up, progress_bar
from agentworld_cli.sources import open_source
from agentworld_cli.verification import new_sandbox
from agentworld_client import keys
from agentworld_client.audit.fork_comparison import module_label
from agentworld_client.audit.history import chain_at
from agentworld_client.audit.inspector import check_trusted
from agentworld_client.governance.client import manifest_for
from agentworld_client.governance.compiled_modules import is_script
from agentworld_client.governance.disclosure import check_fork
from agentworld_client.query.bounds import Moment
from agentworld_core.codec import Value
from agentworld_core.errors import InvalidField
from agentworld_core.ids import check_id, script_id
from agentworld_core.ledger.chain import ChainState
from agentworld_core.ledger.fork_state import export_fork_state, with_agent_keys
from agentworld_core.ledger.solo import is_solo
from agentworld_core.messages import Genesis, genesis_module
from agentworld_core.planning.topology import NEW_WORLD
from agentworld_core.world.modules.capacity import DEFAULT_STATE_LIMIT, MAX_STATE_LIMIT, state_limit, state_size
from agentworld_core.world.modules.fuel import DEFAULT_FUEL_LIMIT, MAX_FUEL_LIMIT, fuel_limit_of
from agentworld_core.world.modules.genesis_modules import with_new_version
from agentworld_core.world.modules.manifest import SYSTEM_LIMITS
from agentworld_core.world.modules.module_table import open_table
from agentworld_core.world.modules.output import MAX_ROWS
from agentworld_core.world.state import SCALED_COUNTS, read_rules
from agentworld_core.world.tree import Tree
from agentworld_supervisor.atomic_dir import create_dir_atomically
from agentworld_supervisor.fork import genesis_spec, write_fork
from agentworld_supervisor.module_files import ModuleFile, build_source, parse_settings, read_module, read_script
from agentworld_supervisor.ports import is_free
from agentworld_supervisor.world_dir import EDITABLE_MANIFESTS

if TYPE_CHECKING:
    from agentworld.modules import ScriptSource


@command(app, skips_gateway=lambda options: options["source"] or options["bucket"])
async def fork(
    *,
    name: Annotated[str, typer.Option("--as", metavar="NAME", help="The name of the new world.")],
    moment: Annotated[
        str | None,
        typer.Option(
            "--height",
            metavar="HEIGHT|TIME",
            help="Fork from the state after this block, or at a time as for `agentworld events`. Default: the latest.",
        ),
    ] = None,
    module: Annotated[
        list[Path] | None,
        typer.Option(
            "--module",
            "-m",
            metavar="FILE",
            help="Rules to add or replace in the fork:"
            " a Python file, or a WebAssembly module with its manifest next to it. Can be repeated.",
        ),
    ] = None,
    settings: Settings = None,
    seed: Seed = None,
    fuel_limit: FuelLimit = None,
    source: SourceOption = None,
    gateway: Gateway = DEFAULT_GATEWAY,
    bucket: BucketOption = None,
    filename: CredentialFiles = None,
    region: Region = "",
    genesis_hash: GenesisHash = None,
    data: Annotated[
        Path | None,  # No envvar: if AGENTWORLD_DATA is set, it names the original world.
        typer.Option(
            "--data",
            "-d",
            metavar="DIR",
            help="Data directory of the new world. Default: ~/.local/share/agentworld/NAME.",
        ),
    ] = None,
) -> Answer:
    """Create a new world on this machine that continues from any height of another world.

    The fork has new keys and a different name, so actions and blocks of one world are not valid in the other. Agents,
    objects and module state are copied, and agents keep their keys. The copied state is verified as in `agentworld
    verify`. The fork keeps the original's seed and fuel limit, unless --seed or --fuel-limit replaces them. If the
    original is an in-process world with its default limits, the fork gets the default limits of a world on nodes.
    Agent keys that may follow from the seed of an in-process world are discarded.

    Parameters that --set does not name keep the original's values, also in a file of --module.

    Start the fork with `agentworld up`, and use `agentworld compare` to see where the two worlds diverge.

    Examples:
        agentworld fork --as experiment --height 100
        agentworld fork --as high-tax --set TAX=20
        agentworld fork --as new-rules --module town.py
    """
    check_id(name, field="--as")
    bound = parse_moment(moment, "--height")
    height = bound if isinstance(bound, int) else None
    options = genesis_fields(seed, fuel_limit)
    values = parse_settings(settings)
    scripts = [read_script(file) for file in module or () if is_script(file)]
    compiled = [read_module(file) for file in module or () if not is_script(file)]
    world_dir = data or default_base_dir() / name
    if bucket is None:
        origin = open_source(source or gateway, genesis_hash=genesis_hash)
    else:
        from agentworld_cli.bucket_restore import open_bucket_source  # slow to import

        origin = open_bucket_source(bucket, filename, region=region, genesis_hash=genesis_hash, up_to=height)
    with create_dir_atomically(world_dir) as staging_dir:
        async with origin as world_source:
            genesis = await check_trusted(world_source, genesis_hash)
            if genesis.world_id == name:
                message = "is the name of the original world, so actions signed for one world would be valid in both"
                raise InvalidField(message, field="--as", value=name, remedy="choose a different name")
            if isinstance(bound, Moment):
                height = await find_height(world_source, bound, "--height")
            warning = await catch_up(world_source, height)
            with progress_bar("reading the journals") as advance:
                chain = await chain_at(world_source, genesis, height, progress=advance)
        modules = _change_rules(chain.tree, scripts, compiled, values) if module or values else []
        initial_state = export_fork_state(chain)
        if exposed_agents := _find_exposed_agents(genesis, chain):
            initial_state = with_agent_keys(initial_state, dict.fromkeys(exposed_agents, keys.generate().public_key))
        versions = [(with_new_version(item.manifest, chain.tree), item.code) for item in modules]
        new_modules = [(manifest, code) for manifest, code in versions if manifest is not None]
        check_fork(chain.tree, [genesis_module(manifest, code) for manifest, code in new_modules])
        spec: dict[str, Any] = genesis_spec(initial_state, [manifest for manifest, _ in new_modules])
        if (beat_ms := chain.parameters.beat_ms) != NEW_WORLD.beat_ms:
            spec["beat"] = f"{beat_ms}ms" if beat_ms else "0s"
        limits = _limits_for_nodes(chain)
        reading = minimal_manifests(name, genesis=spec | limits | options)
        write_fork(staging_dir, reading, initial_state, new_modules, sandbox=new_sandbox())
    lowered = {field: limit for field, limit in limits.items() if field not in options}
    manifests = [manifest for manifest, _ in new_modules]
    return _fork_answer(name, world_dir, chain, manifests, lowered, keyless=len(exposed_agents), warning=warning)


def _change_rules(
    tree: Tree, scripts: list[ScriptSource], compiled: list[ModuleFile], values: dict[str, object]
) -> list[ModuleFile]:
    """Return the modules of the user's files, and the deployed scripts that get a value, with their parameters."""
    from agentworld.deployed_scripts import read_deployed, restore_script  # slow to import
    from agentworld.treatments import apply_parameters, find_renamed

    deployed = read_deployed(tree)
    given = {script_id(code.path.stem) for code in scripts} | {item.manifest["module_id"] for item in compiled}
    others = (restore_script(code, name) for name, code in deployed.items() if values and name not in given)
    modules = [*compiled]
    for old, code in apply_parameters(scripts, values, kept=[*filter(None, others)], deployed=deployed, tree=tree):
        built = build_source(code) if old in scripts else build_source(code, report=None)
        modules.append(dataclasses.replace(built, manifest=manifest_for(built.code, built.manifest)))
    if error := find_renamed({item.manifest["module_id"]: item.code for item in modules}, deployed, given=given):
        raise error
    return modules


def _find_exposed_agents(genesis: Genesis, chain: ChainState) -> set[str]:
    """Return the agents whose keys a player of the fork could compute, and so act as them and read their views."""
    if not is_solo(chain):
        return set()
    from agentworld.key_ring import agents_with_guessable_keys  # slow to import

    return agents_with_guessable_keys(genesis, chain.tree)


def _limits_for_nodes(chain: ChainState) -> dict[str, int]:
    """Return the fields of ``spec.genesis`` that replace the default limits of an in-process world, if it is one.

    A fork would otherwise inherit them, and any agent could then keep its nodes busy or fill their memory.
    """
    if not is_solo(chain) or read_rules(chain.tree) < SCALED_COUNTS:
        return {}
    limits = {}
    if fuel_limit_of(chain.tree) >= MAX_FUEL_LIMIT:
        limits["fuelLimit"] = DEFAULT_FUEL_LIMIT
    if state_limit(chain.tree) == MAX_STATE_LIMIT:
        limits["maxStateBytes"] = max(DEFAULT_STATE_LIMIT, 2 * state_size(chain.tree))
    return limits


def _describe_limits(lowered: dict[str, int], old_fuel_limit: int) -> list[tuple[str, str]]:
    """Return the lines that explain the limits which are lower in the fork than in its origin."""
    pairs = []
    if "fuelLimit" in lowered:
        text = (
            f"{lowered['fuelLimit']}, the default on nodes, while the in-process world had {old_fuel_limit}. "
            f"One call can change {MAX_ROWS} rows and emit {SYSTEM_LIMITS.max_emits} events; if the rules need more, "
            "fork with --fuel-limit, or run `agentworld proposal fuel-limit` later"
        )
        pairs.append(("fuel limit", text))
    if "maxStateBytes" in lowered:
        text = f"{lowered['maxStateBytes']} bytes; to raise it later, run `agentworld proposal state-limit`"
        pairs.append(("state limit", text))
    return pairs


def _fork_answer(
    name: str,
    world_dir: Path,
    chain: ChainState,
    new_manifests: list[dict[str, Value]],
    lowered: dict[str, int],
    *,
    keyless: int,
    warning: dict[str, str],
) -> Answer:
    """Return the command's result: the fork's origin, its modules, its ``lowered`` limits, and how to start it."""
    port = "" if is_free(8080) else " --port 0"
    modules = [module_label(manifest) for manifest in new_manifests]
    replaced = {manifest["module_id"] for manifest in new_manifests}
    table = open_table(chain.tree)
    old_modules = [] if table is None else [item for item in table.modules if item.module_id not in replaced]
    old_names = ", ".join(f"{item.module_id} {item.version}" for item in old_modules)

    def print_text() -> None:
        pairs = [
            ("world", name),
            ("forked from", f"{chain.world_id}, height {chain.height}"),
            ("origin genesis", chain.genesis_hash),
            ("state root", chain.state_root),
        ]
        if modules:
            pairs.append(("new rules", ", ".join(modules)))
            if old_names:
                pairs.append(("kept rules", f"{old_names} (a file replaces only the module with the same name)"))
        if keyless:
            text = f"{keyless} discarded, because a seed may reveal them; to act as such an agent, apply an AgentKey"
            pairs.append(("agent keys", text))
        pairs += _describe_limits(lowered, fuel_limit_of(chain.tree))
        pairs.append(("data", shlex.quote(str(world_dir))))
        print_pairs("Fork created", pairs)
        print_line(f"start it: agentworld up {world_arguments(world_dir)}{port}")
        manifests_path = shlex.quote(str(world_dir / EDITABLE_MANIFESTS))
        print_line(f"to change it while it runs, edit {manifests_path} and apply that file with `agentworld apply -f`")

    document = {
        "world": name,
        "origin": {
            "world_id": chain.world_id,
            "genesis_hash": chain.genesis_hash,
            "height": chain.height,
            "block_hash": chain.block_hash,
            "state_root": chain.state_root,
        },
        "modules": modules,
        "lowered_limits": lowered,
        "discarded_agent_keys": keyless,
        "data": str(world_dir),
    }
    return Answer(document | warning, print_text)
