"""Derive a world's topology from its manifests: the nodes, their roles and keys, and the fault tolerance.

The operator and the local supervisor share this pure function of the manifests. Missing or contradictory settings do
not raise. They are returned as ``problems``, which prevent the world from starting, or as ``warnings``, which do not.

Some resources are implied by the World and need no manifest: a Validator for each of ``spec.validators.replicas``, a
MembershipKey for each Validator that has none, and a governance key if the World lists none.
"""

from __future__ import annotations

import dataclasses
import functools
import itertools
import json
import re
from collections.abc import Iterable, Iterator, Mapping

from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField
from agentworld_core.hashing import content_id
from agentworld_core.ids import is_peer_id
from agentworld_core.manifests.fields import GenesisParameter, as_manifest, changed_fields, marked_fields
from agentworld_core.manifests.member_specs import MembershipKeySpec, ValidatorSpec
from agentworld_core.manifests.resources import MembershipKey, Metadata, Validator, World
from agentworld_core.manifests.world_spec import FollowerSpec, WorldSpec
from agentworld_core.membership.directory import quorum_of
from agentworld_core.membership.parties import address_of, party_of, party_of_id
from agentworld_core.messages import MAX_MEMBERS, Directory, Parameters
from agentworld_core.planning.node_config import ROLES, LeaseConfig, NodeConfig, NodeSettings, default_max_per_source
from agentworld_core.world.state import MAX_PROTOCOL_VERSION

IMPLIED_LABEL = "agentworld.dev/implied"
"""The label that is ``true`` on the Validators and MembershipKeys that are derived from a World, not user-created."""

WORLD_LABEL = "agentworld.dev/world"
VALIDATOR_LABEL = "agentworld.dev/validator"
TRANSFER_TO = "agentworld.dev/transfer-to"
"""The annotation of a World that names the Validator to which the leader role should be transferred."""

FOLLOWERS = {"gateway": ("gateway",), "observer": ("observer",)}
"""The kinds of follower nodes, which have no Validator resource and do not vote, each with its roles."""

EFFECTIVE_ROLES = ("validator", "executor", "storage", "gateway")
"""The roles that affect the behavior of a Validator. The other roles are accepted but have no effect."""

NEW_WORLD = Parameters(
    block_interval_ms=100,
    max_batch_actions=4_096,
    max_batch_bytes=4 * 1024 * 1024,
    journal_events_per_segment=4_096,
    snapshot_interval=256,
    leaseless=False,
    rules=MAX_PROTOCOL_VERSION,
    beat_ms=1_000,
)
"""The default genesis parameters of a new world. docs/concepts/performance.md has the measurements behind them."""

GENESIS_FIELDS = {path: parameter.name for path, parameter in marked_fields(WorldSpec, GenesisParameter)}
"""Maps the path of each World field that the genesis fixes permanently to the name of its genesis parameter."""


@dataclass(frozen=True, kw_only=True)
class NodePlan:
    """One planned node of a world.

    ``name`` is its resource name, and ``node_id`` is its id within the world. ``kind`` is ``validator``, ``gateway`` or
    ``observer``. For a validator, ``key`` names its MembershipKey, and ``leaving`` is true if it is being drained,
    deleted or scaled away.
    """

    name: str
    node_id: str
    kind: str
    roles: tuple[str, ...]
    weight: int = 0
    key: str = ""
    leaving: bool = False
    address: str = ""
    """The address at which the other parties of a shared world reach the node. Empty if none is configured."""

    @property
    def votes(self) -> bool:
        """Whether the node is a voting member. A Validator without this role only executes or stores blocks."""
        return "validator" in self.roles


@dataclass(frozen=True, kw_only=True)
class Topology:
    """The desired nodes, keys and parameters of a world, as derived from its manifests by ``plan_world``.

    ``validators`` and ``keys`` hold both the user-created and the implied resources, sorted by name. ``implied`` holds
    the implied resources that the control plane must create or keep up to date. ``tolerates`` is the number of members
    that can fail, in the worst case, without loss of the quorum. ``problems`` prevent the world from starting, and
    ``warnings`` do not.
    """

    world: World
    nodes: tuple[NodePlan, ...]
    validators: tuple[Validator, ...]
    keys: tuple[MembershipKey, ...]
    implied: tuple[Validator | MembershipKey, ...]
    governance_keys: tuple[str, ...]
    parameters: Parameters
    tolerates: int
    problems: tuple[InvalidField, ...]
    warnings: tuple[str, ...]
    overridden_fields: tuple[str, ...] = ()
    """The fields that a user has edited on implied Validators, and that the World's template overrides."""
    input_revisions: Mapping[str, str] = dataclasses.field(default_factory=dict)
    """A digest of each ConfigMap or Secret entry that a pod template refers to. Only the operator sets it."""
    defaults: Mapping[str, Mapping[str, object]] = dataclasses.field(default_factory=dict)
    """The administrator's defaults that apply to each resource, by ``Kind name``. Only the operator sets it."""

    former_keys: tuple[str, ...] = ()
    """The names in ``keys`` that no resource declares any more. See ``with_former_governance``."""

    @functools.cached_property
    def settings_revision(self) -> str:
        """The revision of the World's settings, which every poll compares with those of the nodes."""
        return settings_revision(self.world.spec)

    @property
    def party(self) -> str:
        """The name of this World's party in a shared world, or an empty string if the world is not shared."""
        return "" if self.world.spec.join is None else self.world.name

    @property
    def staying(self) -> tuple[NodePlan, ...]:
        """The validator nodes that are not leaving, including those that do not vote."""
        return tuple(node for node in self.nodes if node.kind == "validator" and not node.leaving)

    @property
    def members(self) -> tuple[NodePlan, ...]:
        """The voting validators that are not leaving, which the membership directory should list."""
        return tuple(node for node in self.staying if node.votes)

    @property
    def storage_node_names(self) -> tuple[str, ...]:
        """The names of the validators that have the role ``storage`` and are not leaving.

        They should hold all blocks.
        """
        return tuple(node.name for node in self.staying if "storage" in node.roles)

    @property
    def has_own_keys(self) -> bool:
        """Whether the user supplied every signing key and member identity, and therefore has copies of them."""
        keys = all(key.spec.secret_ref or key.spec.public_key or key.name in self.former_keys for key in self.keys)
        return keys and all(self.validator(node.name).spec.identity.secret_ref for node in self.members)

    def followers(self, kind: str) -> tuple[NodePlan, ...]:
        """Return the nodes of one follower kind: ``gateway`` or ``observer``."""
        return tuple(node for node in self.nodes if node.kind == kind)

    def validator(self, name: str) -> Validator:
        """Return the Validator with this resource name, or raise KeyError."""
        return {validator.name: validator for validator in self.validators}[name]

    def is_suspended(self, node: NodePlan) -> bool:
        """Return whether a node is stopped on purpose, by its own ``spec.suspend`` or by ``spec.hibernated``."""
        is_requested = node.kind == "validator" and self.validator(node.name).spec.suspend
        return is_requested or self.world.spec.hibernated

    def key(self, name: str) -> MembershipKey:
        """Return the MembershipKey with this resource name, or raise KeyError."""
        return {key.name: key for key in self.keys}[name]


def plan_world(world: World, validators: Iterable[Validator], keys: Iterable[MembershipKey]) -> Topology:
    """Derive the topology of a world. Validators and MembershipKeys that belong to other Worlds are ignored."""
    warnings: list[str] = []
    all_validators, implied_validators = _collect_validators(world, validators)
    all_keys, implied_keys, key_names = _collect_keys(world, all_validators, keys)
    nodes = [_validator_node(world, validator, key_names) for validator in all_validators]
    names = [validator.name for validator in all_validators]
    for kind, roles in FOLLOWERS.items():
        # Skip the names that Validators use. A stored Validator may have a follower's name.
        numbered_names = (f"{world.name}-{kind}-{number}" for number in itertools.count())
        free_names = (name for name in numbered_names if name not in names)
        replicas = itertools.islice(free_names, follower_spec(world, kind).replicas)
        nodes += [NodePlan(name=name, node_id=name, kind=kind, roles=roles) for name in replicas]
    voters = [node for node in nodes if node.votes and not node.leaving]
    tolerates = tolerated_faults((node.weight for node in voters), world.spec.consensus.fault_model)
    if voters and tolerates == 0 and world.spec.join is None:
        needed = 4 if world.spec.consensus.fault_model == "Byzantine" else 3
        warnings.append(
            f"the world stops if {'one of its validators' if len(voters) > 1 else 'its only validator'} fails;"
            f" use at least {needed} validators of equal weight"
        )
    warnings += [
        f"MembershipKey {key.name} refers to Validator {key.spec.validator}, which does not exist"
        for key in all_keys
        if key.spec.purpose == "Validator" and key.spec.validator not in names
    ]
    return Topology(
        world=world,
        nodes=tuple(nodes),
        validators=tuple(all_validators),
        keys=tuple(all_keys),
        implied=(*implied_validators, *implied_keys),
        governance_keys=governance_key_names(world),
        parameters=world_parameters(world),
        tolerates=tolerates,
        problems=(
            *_key_problems(world, all_validators, all_keys),
            *_node_problems(nodes),
            *_party_problems(world, nodes, all_keys),
        ),
        warnings=tuple(warnings),
    )


def with_former_governance(topology: Topology, names: Iterable[str]) -> Topology:
    """Add the named governance keys, which the control plane still stores, unless the topology has them.

    One edit can name another governance key and drop the former one. The former key must still sign the membership
    directory that replaces it.
    """
    planned = {key.name for key in topology.keys}
    former = tuple(sorted(set(names) - planned - set(topology.governance_keys)))
    keys = [_implied_key(topology.world, name, validator="") for name in former]
    return dataclasses.replace(topology, keys=(*topology.keys, *keys), former_keys=former)


def follower_spec(world: World, kind: str) -> FollowerSpec:
    """Return the World's ``spec.gateway`` if ``kind`` is ``gateway``, and its ``spec.observers`` otherwise."""
    return world.spec.gateway if kind == "gateway" else world.spec.observers


def governance_key_names(world: World) -> tuple[str, ...]:
    """Return the names of the governance keys in the World's spec, or else the implied ``<world>-governance``."""
    return world.spec.governance.keys or (f"{world.name}-governance",)


def world_parameters(world: World) -> Parameters:
    """Return the parameters of a genesis created from this World: its own settings on top of the defaults."""
    configured = changed_fields(world.spec)
    parameters = {name: configured[path] for path, name in GENESIS_FIELDS.items() if path in configured}
    return dataclasses.replace(NEW_WORLD, **parameters)


def build_node_config(topology: Topology, node: NodePlan) -> NodeConfig:
    """Build the part of a node's startup configuration that follows from the World's spec.

    The caller adds the parts that depend on where the node runs: paths, ports, peers and the location of the lease.
    """
    spec = topology.world.spec
    max_per_source = spec.mempool.max_per_source
    if max_per_source is None:
        max_per_source = default_max_per_source(spec.mempool.max_actions)
    # Validators get the rate limit too, because only the network setup can keep clients from reaching them directly.
    rate_per_second = burst = 0
    if rate_limit := spec.gateway.rate_limit:
        rate_per_second = rate_limit.requests_per_second
        burst = rate_limit.burst or rate_per_second
    return NodeConfig(
        world_id=spec.world_id,
        node_id=node.node_id,
        roles=node.roles,
        lease=LeaseConfig(
            duration_ms=spec.sequencer.lease_duration_ms,
            renew_deadline_ms=spec.sequencer.renew_deadline_ms,
            retry_period_ms=spec.sequencer.retry_period_ms,
        ),
        mempool_max_actions=spec.mempool.max_actions,
        mempool_max_per_actor=spec.mempool.max_per_actor,
        mempool_max_per_source=max_per_source,
        mempool_expiry_ms=spec.mempool.expiry_ms,
        verification_workers=spec.mempool.verification_workers,
        retain_snapshots=spec.storage.retain_snapshots,
        max_blob_bytes=spec.storage.max_blob_bytes,
        rate_limit_per_second=rate_per_second,
        rate_limit_burst=burst,
    )


def build_node_settings(topology: Topology) -> NodeSettings:
    """Build the settings that a world's nodes reload while they run, as far as they follow from the manifests.

    The caller adds the remaining settings, such as the names of leases.
    """
    spec = topology.world.spec
    suspended = tuple(item.spec.validator_id for item in topology.validators if item.spec.suspend)
    sections = {name: getattr(spec, name) for name in _reloaded_sections(spec)}
    return NodeSettings(
        **sections,
        suspended=suspended,
        recovery_point_ms=spec.backup.recovery_point_ms,
        revision=settings_revision(spec),
    )


def _reloaded_sections(spec: WorldSpec) -> list[str]:
    settings = {field.name for field in dataclasses.fields(NodeSettings)}
    return [name for name in vars(spec) if name in settings]


def settings_revision(spec: WorldSpec) -> str:
    """Return the revision that a node reports once it has loaded the settings of this spec.

    The part before the dot changes only with the bucket and the recipients of the backup. The number of gateways is
    left out, because an autoscaler changes it all the time.
    """
    sections = {name: as_manifest(getattr(spec, name)) for name in (*_reloaded_sections(spec), "backup")}
    for name in ("replicas", "template"):
        sections["gateway"].pop(name, None)
    backup = [sections["storage"].get("objectStore"), sections["backup"].get("recipients")]
    return ".".join(content_id(json.dumps(part, sort_keys=True).encode())[:12] for part in (backup, sections))


def is_same_backup(revision: str, other: str) -> bool:
    """Return whether two results of ``settings_revision`` have the same bucket and the same recipients."""
    return revision.partition(".")[0] == other.partition(".")[0]


def remote_peer_entries(topology: Topology, directory: Directory | None) -> list[dict[str, object]]:
    """Return the entries of the peers file for the nodes of the other parties. Empty if the world is not shared.

    They consist of the other parties' members in ``directory``, which should be the newest known one, and of the
    bootstrap addresses in ``spec.join.peers`` that belong to no known member.
    """
    join = topology.world.spec.join
    if join is None:
        return []
    members = () if directory is None else directory.members
    entries: list[dict[str, object]] = [
        {"node_id": item.member_id, "peer_id": item.peer_id, "addresses": [address_of(item)], "roles": list(item.roles)}
        for item in members
        if party_of(item) != topology.party and address_of(item) and is_peer_id(item.peer_id)
    ]
    known_addresses = [*join.addresses, *map(address_of, members)]
    return entries + [
        {"peer_id": "", "addresses": [address]} for address in join.peers if address not in known_addresses
    ]


def is_surplus(world: World, validator: Validator) -> bool:
    """Return whether a Validator was created for a replica that ``spec.validators.replicas`` no longer includes."""
    if validator.metadata.labels.get(IMPLIED_LABEL) != "true":
        return False
    number = validator.name.removeprefix(f"{world.name}-")
    return not number.isdigit() or int(number) >= world.spec.validators.replicas


def reserved_name_error(validator: Validator) -> InvalidField | None:
    """Return an error if a Validator's name is reserved for the World's gateways, observers or files, and else None.

    Apply this only to new Validators. An existing one keeps its name.
    """
    followers = f"{validator.spec.world}-({'|'.join(FOLLOWERS)})(-[0-9]+)?"
    if not re.fullmatch(f"peers|settings|{followers}", validator.name):
        return None
    return InvalidField(
        "is reserved for the World's gateways, observers or files",
        field="metadata.name",
        value=validator.name,
        remedy="give the Validator another name",
    )


def _collect_validators(world: World, candidates: Iterable[Validator]) -> tuple[list[Validator], list[Validator]]:
    """Return all Validators of the world sorted by name, and the subset that is implied by ``replicas``."""
    by_name = {validator.name: validator for validator in candidates if validator.spec.world == world.name}
    implied = []
    for number in range(world.spec.validators.replicas):
        name = f"{world.name}-{number}"
        if name not in by_name or by_name[name].metadata.labels.get(IMPLIED_LABEL) == "true":
            existing = by_name.get(name)
            metadata = existing.metadata if existing else _implied_metadata(world, name)
            # A user may edit the replica's own fields, such as ``suspend``. The World's template overrides the rest.
            base_spec = existing.spec if existing else ValidatorSpec(world=world.name, validator_id=name)
            spec = dataclasses.replace(base_spec, **vars(world.spec.validators.template))
            implied.append(Validator(metadata=metadata, spec=spec))
            by_name[name] = implied[-1]
    return sorted(by_name.values(), key=lambda item: _natural_sort_key(item.name)), implied


def _collect_keys(
    world: World, validators: list[Validator], candidates: Iterable[MembershipKey]
) -> tuple[list[MembershipKey], list[MembershipKey], dict[str, str]]:
    """Collect the MembershipKeys of a world, and add a default key wherever the user has not created one.

    Returns all keys, the default (implied) keys that still have to be created, and the key name for each Validator
    name. A user-created key takes precedence over an implied one. A Validator's key name is empty if its default key
    cannot be created, because an unrelated MembershipKey already has that name.
    """
    existing = {key.name: key for key in candidates if key.spec.world == world.name}
    keys = dict(existing)
    key_names = {}
    if not world.spec.governance.keys:
        name = governance_key_names(world)[0]
        keys.setdefault(name, _implied_key(world, name, validator=""))
    for validator in validators:
        matching = sorted(key.name for key in keys.values() if key.spec.validator == validator.name)
        if not matching and validator.name not in keys:
            keys[validator.name] = _implied_key(world, validator.name, validator=validator.name)
            matching = [validator.name]
        user_created = [name for name in matching if keys[name].metadata.labels.get(IMPLIED_LABEL) != "true"]
        preferred = user_created or matching
        key_names[validator.name] = preferred[0] if preferred else ""
    implied = [key for name, key in keys.items() if name not in existing]
    return sorted(keys.values(), key=lambda item: _natural_sort_key(item.name)), implied, key_names


def _key_problems(world: World, validators: list[Validator], keys: list[MembershipKey]) -> Iterator[InvalidField]:
    """Yield errors for missing, duplicate or unsuitable governance keys, and for Validators with no or several keys."""
    purposes = {key.name: key.spec.purpose for key in keys}
    public_keys = {key.name: key.spec.public_key for key in keys if key.spec.public_key}
    owners: dict[str, str] = {}
    for name in governance_key_names(world):
        owner = owners.setdefault(public_keys.get(name, name), name)
        if owner != name:
            yield InvalidField(
                f"has the same public key as {owner}, and a key counts as only one signature",
                field="spec.governance.keys",
                value=name,
                remedy="use the public key of a different key holder, or remove the name from the list",
            )
        if name not in purposes:
            yield InvalidField(
                "refers to a MembershipKey that does not exist",
                field="spec.governance.keys",
                value=name,
                remedy="create it with purpose Governance, or remove the name from the list",
            )
        elif purposes[name] != "Governance":
            yield InvalidField(
                "refers to a MembershipKey whose purpose is not Governance",
                field="spec.governance.keys",
                value=name,
                remedy="use a MembershipKey with purpose Governance",
            )
    for validator in validators:
        matching = [key for key in keys if key.spec.validator == validator.name]
        user_created = [key.name for key in matching if key.metadata.labels.get(IMPLIED_LABEL) != "true"]
        if not matching:
            yield InvalidField(
                "is already the name of an unrelated MembershipKey",
                field="metadata.name",
                value=validator.name,
                remedy=f"rename that MembershipKey, because Validator {validator.name} needs this name for its own key",
            )
        if len(user_created) > 1:
            yield InvalidField(
                "more than one MembershipKey refers to this Validator",
                field="spec.validator",
                value=validator.name,
                remedy=f"keep only one of {', '.join(sorted(user_created))}",
            )


def _validator_node(world: World, validator: Validator, key_names: dict[str, str]) -> NodePlan:
    """Build the node plan of a Validator. ``key_names`` maps each Validator's name to its MembershipKey's name."""
    votes = "validator" in validator.spec.roles
    # Drop the role executor from a voting node. It executes blocks anyway, so adding or removing that role must not
    # replace its pod. Other node roles stay even if they have no effect, because dropping them would make every
    # existing pod that has one look outdated.
    roles = [role for role in validator.spec.roles if role in ROLES and not (votes and role == "executor")]
    if votes:
        roles.append("sequencer")  # Every voting validator may become the leader.
    join_addresses = world.spec.join.addresses if world.spec.join else ()
    addresses = {f"{world.name}-{number}": address for number, address in enumerate(join_addresses)}
    return NodePlan(
        name=validator.name,
        node_id=validator.spec.validator_id,
        kind="validator",
        roles=tuple(dict.fromkeys(roles)),
        weight=validator.spec.weight,
        key=key_names[validator.name],
        leaving=validator.spec.drain or validator.metadata.deleting or is_surplus(world, validator),
        address=addresses.get(validator.spec.validator_id, ""),
    )


def _party_problems(world: World, nodes: list[NodePlan], keys: list[MembershipKey]) -> Iterator[InvalidField]:
    """Yield the errors in the manifests of a party that joins a shared world.

    The ids of its voting validators must be ``<party>-<number>``. It must have a single governance key, whose private
    key its control plane holds.
    """
    if world.spec.join is None:
        return
    for node in nodes:
        if node.votes and party_of_id(node.node_id) != world.name:
            remedy = f"use {world.name}-NUMBER, because a party can run only its own validators"
            yield InvalidField(
                "does not belong to this party", field="spec.validatorId", value=node.node_id, remedy=remedy
            )
    names = governance_key_names(world)
    if len(names) > 1 or any(key.spec.public_key for key in keys if key.name in names):
        message = (
            "a party must have a single governance key that is not offline, because its control plane uses that key to"
            " sign the key rotations of all parties"
        )
        remedy = "list one MembershipKey without publicKey, or leave the list empty"
        yield InvalidField(message, field="spec.governance.keys", remedy=remedy)


def _node_problems(nodes: list[NodePlan]) -> Iterator[InvalidField]:
    """Yield errors for too few or too many voting validators, and for duplicate node ids."""
    count = len([node for node in nodes if node.votes and not node.leaving])
    if not count:
        yield InvalidField(
            "leaves the world without validators",
            field="spec.validators.replicas",
            value=0,
            remedy="set it to 1 or more, or create Validators for this World. To stop all pods and keep their data,"
            " set spec.hibernated to true",
        )
    if count > MAX_MEMBERS:
        yield InvalidField(
            "results in more validators than the membership directory can hold",
            field="spec.validators.replicas",
            value=count,
            remedy=f"use at most {MAX_MEMBERS}",
        )
    ids = [node.node_id for node in nodes]
    for node_id in sorted(dict.fromkeys(ids)):
        if ids.count(node_id) > 1:
            yield InvalidField(
                "is used by more than one node",
                field="spec.validatorId",
                value=node_id,
                remedy="give each Validator of the World a unique id",
            )


def _implied_metadata(world: World, name: str) -> Metadata:
    return Metadata(
        name=name, namespace=world.metadata.namespace, labels={IMPLIED_LABEL: "true", WORLD_LABEL: world.name}
    )


def _implied_key(world: World, name: str, *, validator: str) -> MembershipKey:
    """Build the default MembershipKey for a validator that has none, or for governance if ``validator`` is empty."""
    purpose = "Validator" if validator else "Governance"
    spec = MembershipKeySpec(world=world.name, purpose=purpose, validator=validator)
    return MembershipKey(metadata=_implied_metadata(world, name), spec=spec)


def _natural_sort_key(name: str) -> tuple[str, int, str]:
    """Return a sort key that compares numeric suffixes as numbers, so that ``aurora-2`` comes before ``aurora-10``."""
    stem, _, number = name.rpartition("-")
    return (stem, int(number), name) if number.isdigit() else (name, -1, name)


def tolerated_faults(weights: Iterable[int], fault_model: str) -> int:
    """Return how many members with these voting weights can fail without loss of the quorum.

    This is the worst case, in which the heaviest members fail first.
    """
    heaviest_first = sorted(weights, reverse=True)
    needed = quorum_of(sum(heaviest_first), fault_model)
    return sum(1 for lost in range(1, len(heaviest_first)) if sum(heaviest_first[lost:]) >= needed)
