"""Create, load or recover the genesis, which is the signed first document of a world.

The genesis is created once, when all keys, identities and modules that it lists exist. Its hash identifies the world,
so a second genesis would start another world under the same name. If the ConfigMap is lost, the operator therefore
fetches the genesis back from a node, or else waits for the user to restore it.
"""

from __future__ import annotations

import asyncio
import dataclasses
import functools
import logging
from collections.abc import Mapping

from agentworld_control.signature_collector import create_genesis, draft_of_genesis, merge_stored_signatures
from agentworld_core.codec import encode
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, InvalidField
from agentworld_core.hashing import content_id
from agentworld_core.manifests.genesis_spec import GenesisSpec
from agentworld_core.membership.directory import check_first_directory, check_threshold
from agentworld_core.membership.drafts import Draft
from agentworld_core.messages import Genesis, split_modules
from agentworld_core.planning.artifacts import (
    ARTIFACT_LABEL,
    ArtifactSource,
    ResolvedModules,
    find_changed_artifacts,
    referenced_config_maps,
    references_blobs,
    resolve_modules,
)
from agentworld_core.world.modules.genesis_modules import check_size
from agentworld_operator.kube import KubernetesApi
from agentworld_operator.plan import files
from agentworld_operator.reconcile.former_worlds import needs_check
from agentworld_operator.reconcile.scope import WorldScope
from agentworld_operator.reconcile.shared_genesis import check_pinned_genesis, delete_genesis_pod, obtain_shared_genesis
from agentworld_operator.resources import objects
from agentworld_operator.resources.objects import FORMER_WORLDS, UNCHECKED, Object, files_of, name_of

log = logging.getLogger(__name__)


async def find_modules(kube: KubernetesApi, namespace: str, genesis: GenesisSpec) -> ResolvedModules:
    """Read the modules and the initial state of ``spec.genesis`` from ConfigMaps, and return them with any errors."""
    named = await _read_config_maps(kube, namespace, genesis)
    others = []
    if references_blobs(genesis):
        labeled = await kube.find("ConfigMap", namespace, labels={ARTIFACT_LABEL: "true"})
        others = [_as_source(config_map) for config_map in labeled if name_of(config_map) not in named]
    resolved = resolve_modules(genesis, config_maps=named, other_sources=others)
    try:
        # This includes the initial state, because the whole genesis must fit into one ConfigMap.
        check_size(resolved.modules, "spec.genesis")
    except InvalidField as error:
        return dataclasses.replace(resolved, problems=resolved.problems or (error,))
    return resolved


async def compare_artifacts(scope: WorldScope, genesis: Genesis | None) -> tuple[str, ...] | None:
    """Return the files in the ConfigMaps of ``spec.genesis`` that differ from the genesis.

    Return None if there is nothing to compare: the ConfigMaps are deleted, or no genesis was created from them.
    """
    if genesis is None or scope.topology.party:
        return None
    spec = scope.world.spec.genesis
    config_maps = await _read_config_maps(scope.context.kube, scope.world.metadata.namespace, spec)
    return find_changed_artifacts(spec, genesis.modules, config_maps=config_maps) if config_maps else None


async def _read_config_maps(kube: KubernetesApi, namespace: str, genesis: GenesisSpec) -> dict[str, ArtifactSource]:
    names = referenced_config_maps(genesis)
    config_maps = await asyncio.gather(*(kube.get("ConfigMap", namespace, name) for name in names))
    return {name_of(config_map): _as_source(config_map) for config_map in config_maps if config_map is not None}


def _as_source(config_map: Object) -> ArtifactSource:
    return ArtifactSource(f"ConfigMap {name_of(config_map)}", files_of(config_map))


@dataclass(frozen=True, kw_only=True)
class GenesisResult:
    """The genesis of a World, or the reason why it has none. All fields are empty while a prerequisite is missing."""

    genesis: Genesis | None = None
    module_errors: tuple[InvalidField, ...] = ()
    """The errors in the modules or the initial state of ``spec.genesis``."""
    config_map_errors: Mapping[str, InvalidField] = dataclasses.field(default_factory=dict)
    """The error if the genesis ConfigMap is lost or damaged, under the key ``ConfigMap NAME``."""
    unsigned: tuple[Draft, ...] = ()
    """The draft that waits for signatures: the genesis, or the membership directory of a restore with new keys."""
    next_step: str = ""
    """The instructions for the user while a party of a shared world waits for its genesis."""

    @functools.cached_property
    def genesis_hash(self) -> str:
        """The hash that identifies the world, or an empty string if there is no genesis."""
        return "" if self.genesis is None else content_id(encode(self.genesis))


async def ensure_genesis(scope: WorldScope, *, acting: bool) -> GenesisResult:
    """Load the stored genesis. If there is none and ``acting`` is true, create, recover or fetch it.

    A new World creates its genesis, and a World that has lost it recovers it from its nodes. A party of a shared world
    gets it from the user or from the other parties.
    """
    config_map = scope.genesis_config_map
    if config_map is not None:
        if acting:
            await delete_genesis_pod(scope)
            unsigned_rekey = await _collect_rekey_signatures(scope)
            if unsigned_rekey is not None:
                return GenesisResult(unsigned=(unsigned_rekey,))
        return _load_and_verify(scope, config_map)
    if not acting:
        return GenesisResult()
    if scope.was_initialized:
        recovered = await _recover(scope)
        # A party whose own nodes do not have the genesis can still get it from the other parties.
        if recovered.genesis is not None or not scope.topology.party:
            return recovered
    if not scope.topology.party:
        return await _create(scope)
    genesis_or_advice = await obtain_shared_genesis(scope)
    if isinstance(genesis_or_advice, str):
        return GenesisResult(next_step=genesis_or_advice)
    return await _store(scope, genesis_or_advice)


async def _collect_rekey_signatures(scope: WorldScope) -> Draft | None:
    """Collect the governance signatures that a restored world needs to replace its lost validator keys.

    The signed document is a membership directory with the new keys, and is stored once it has enough signatures. Until
    then the world cannot resume, and the partly signed draft is returned. Otherwise return None.
    """
    stored = files.read_rekey(scope.applier.get_owned("ConfigMap", objects.rekey_config(scope.world.name)))
    if stored is None:
        return None
    height, stored_draft = stored
    if not stored_draft.lacks():
        return None
    draft = merge_stored_signatures(scope.backend, scope.topology, stored_draft)
    if draft.lacks():
        await scope.backend.save_unsigned({draft.file_name: draft.encode()})
        return draft
    await scope.applier.ensure(files.rekey_config_map(scope.world.metadata, draft, after=height))
    return None


async def _create(scope: WorldScope) -> GenesisResult:
    """Create and store the genesis of a new World, if all of its keys, identities, modules and signatures exist."""
    world, backend, topology = scope.world, scope.backend, scope.topology
    resolved = await find_modules(scope.context.kube, world.metadata.namespace, world.spec.genesis)
    if resolved.problems:
        return GenesisResult(module_errors=resolved.problems)
    try:
        genesis = create_genesis(backend, topology, backend.peer_ids, now_ms=scope.now_ms, modules=resolved.modules)
    except InvalidField as error:  # the initial state does not fit this world
        return GenesisResult(module_errors=(error,))
    if genesis is None:
        return GenesisResult()
    draft = draft_of_genesis(backend, topology, genesis)
    if draft.lacks():
        await backend.save_unsigned({draft.file_name: draft.encode()})
        return GenesisResult(unsigned=(draft,))
    members, modules = len(genesis.directory.members), len(split_modules(genesis.modules)[0])
    name, version = f"{world.metadata.namespace}/{world.name}", genesis.parameters.rules
    log.info("created the genesis of %s: %d members, %d modules, protocol version %d", name, members, modules, version)
    return await _store(scope, genesis, annotations={FORMER_WORLDS: UNCHECKED} if needs_check(world) else None)


async def _recover(scope: WorldScope) -> GenesisResult:
    """Fetch a lost genesis from the first node that has a valid one, and store it again.

    Report an error if none has.
    """
    name = objects.genesis_config(scope.world.name)
    for pod in (pod for pod, state in scope.backend.pods.items() if state.address):
        try:
            genesis = await scope.backend.client(pod).genesis()
            _verify_recovered(scope, genesis)
        except AgentWorldError as error:
            log.warning("failed to recover the genesis from pod %s: %s", pod, error)
            continue
        log.warning("ConfigMap %s was missing, recovered the genesis from pod %s", name, pod)
        return await _store(scope, genesis)
    problem = InvalidField(
        "is missing, and the genesis could not be recovered from any node",
        remedy="restore the ConfigMap from a backup, because a new genesis would start a different world",
    )
    return GenesisResult(config_map_errors={f"ConfigMap {name}": problem})


def _load_and_verify(scope: WorldScope, config_map: Object) -> GenesisResult:
    """Return the genesis in a ConfigMap, or an error if it is damaged or has been replaced by that of another world."""
    result = _parse(config_map)
    known_hash = scope.stored_status.get("genesisHash")
    if result.genesis is not None and known_hash and known_hash != result.genesis_hash:
        return _damaged_result(config_map, _hash_mismatch_error(known_hash))
    try:
        if result.genesis is not None:
            check_pinned_genesis(scope, result.genesis)
    except AgentWorldError as error:
        problem = InvalidField(
            f"contains a genesis that this World is not allowed to run: {error}", remedy="correct spec.join"
        )
        return GenesisResult(config_map_errors={f"ConfigMap {name_of(config_map)}": problem})
    return result


def _verify_recovered(scope: WorldScope, genesis: Genesis) -> None:
    """Raise an AgentWorldError unless a genesis that a node has sent belongs to this World.

    Its hash must match ``spec.join`` or the stored status. If neither has a hash, it must be validly signed, and one of
    the signatures must be from a key of this World.
    """
    if genesis.world_id != scope.world.spec.world_id:
        raise InvalidField("belongs to a different world", field="world_id", value=genesis.world_id)
    check_pinned_genesis(scope, genesis)
    if scope.topology.party:
        return
    if known_hash := scope.stored_status.get("genesisHash"):
        if known_hash != content_id(encode(genesis)):
            raise _hash_mismatch_error(known_hash)
        return
    check_first_directory(genesis.directory)
    check_threshold(genesis, genesis.directory)
    own_key_ids = [key.entry.key_id for item in scope.backend.stored_keys.values() for key in item.keys]
    if not any(item.key_id in own_key_ids for item in genesis.signatures):
        raise InvalidField("is not signed by any key of this World", field="genesis")


def _hash_mismatch_error(known_hash: str) -> InvalidField:
    return InvalidField("does not match the genesis hash in the World's status", field="genesis", value=known_hash)


async def _store(scope: WorldScope, genesis: Genesis, *, annotations: Mapping[str, str] | None = None) -> GenesisResult:
    """Create the genesis ConfigMap and return its content. The result is empty if the ConfigMap cannot be created."""
    if await scope.applier.is_taken("ConfigMap", objects.genesis_config(scope.world.name)):
        return GenesisResult()
    # Once the genesis exists, the keys are irreplaceable. They must be protected from garbage collection first.
    await scope.applier.set_owners(retain=scope.world.spec.deletion_policy == "Retain")
    config_map = files.genesis_config_map(scope.world.metadata, encode(genesis))
    config_map["metadata"]["annotations"].update(annotations or {})
    stored = await scope.applier.create(config_map)
    # Another operator may have stored its genesis first, so return the stored one instead of ours.
    return GenesisResult() if stored is None else _parse(stored)


def _parse(config_map: Object) -> GenesisResult:
    try:
        return GenesisResult(genesis=files.read_genesis(config_map))
    except AgentWorldError as error:
        return _damaged_result(config_map, error)


def _damaged_result(config_map: Object, error: AgentWorldError) -> GenesisResult:
    problem = InvalidField(
        f"no longer contains the original genesis: {error}",
        remedy=(
            "restore the ConfigMap from a backup. Alternatively, keep a copy and delete it while a node is running, so"
            " that the operator recovers the genesis from that node"
        ),
    )
    return GenesisResult(config_map_errors={f"ConfigMap {name_of(config_map)}": problem})
