"""Commands of ``kubectl agentworld``: look after a World on Kubernetes, with the rights that kubectl has."""

from __future__ import annotations

import base64
import json
import re
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any

import typer

from agentworld_client.errors import GatewayUnreachable
from agentworld_client.status import StorageSummary
from agentworld_client.util.clock import timestamp, unix_ms
from agentworld_control import conditions as reasons
from agentworld_control.conditions import TRUE
from agentworld_control.health import is_expected
from agentworld_core.errors import AgentWorldError, NotAvailable, NotFound, StateMismatch, TimedOut, Unauthorized
from agentworld_core.ledger.genesis import genesis_hash
from agentworld_core.manifests.fields import read
from agentworld_core.manifests.world_spec import UpdateStrategySpec
from agentworld_core.membership.directory import directory_hash
from agentworld_core.membership.drafts import Draft, read_draft
from agentworld_core.messages import Genesis
from agentworld_core.planning.rollout import RESTARTED_AT, validators_wait
from agentworld_core.planning.topology import TRANSFER_TO, WORLD_LABEL
from agentworld_core.signing import Ed25519Signer
from agentworld_node.cli.app import Answer, Group, OutputOption, command
from agentworld_node.cli.commands.governance import ONE_GENESIS, write_draft
from agentworld_node.cli.commands.restore import Bucket, Files, Height, Identity, Keys, NewKeys, lost_world
from agentworld_node.cli.commands.submit import status_of
from agentworld_node.cli.commands.verify import GenesisHash, Region
from agentworld_node.cli.kubectl import WORLDS, Kubectl
from agentworld_node.cli.operator_liveness import why_unattended
from agentworld_node.cli.registry import Output, print_line
from agentworld_node.cli.signing_prompt import confirm, with_own_names
from agentworld_node.cli.world_view import print_world
from agentworld_node.supervisor.status import MembershipKeyState, MemberState, NodeState, RevocationState, WorldState
from agentworld_node.util.input_files import read_file

TRANSFER_SECONDS = 60.0
LOOK_SECONDS = 1.0
_LIST = {"apiVersion": "v1", "kind": "List"}

plugin = typer.Typer(
    name="kubectl agentworld",
    cls=Group,
    help="Look after the Worlds of your cluster, with the rights that kubectl has.",
    no_args_is_help=True,
    pretty_exceptions_enable=False,
    rich_markup_mode=None,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 120},
)

Name = Annotated[str | None, typer.Argument(metavar="WORLD", help="Which World; may be left out where there is one.")]
Namespace = Annotated[str, typer.Option("--namespace", "-n", help="Its namespace; default: that of your kubeconfig.")]
Context = Annotated[str, typer.Option("--context", help="The cluster, as your kubeconfig calls it.")]


@command(plugin)
async def status(
    world: Name = None, namespace: Namespace = "", context: Context = "", output: OutputOption = Output.table
) -> Answer:
    """Show how a World and its nodes are, as `agentworld status` does on one machine."""
    kubectl = Kubectl(namespace=namespace, context=context)
    found = kubectl.world(world)
    name = str(found["metadata"]["name"])
    members = kubectl.read("validators.agentworld.dev,membershipkeys.agentworld.dev")["items"]
    pods = kubectl.read("pods", _nodes_of(name))["items"]
    unattended = why_unattended(kubectl)
    state = state_of(found, [item for item in members if item["spec"]["world"] == name], pods, unattended=unattended)
    # A node tells more of the moment; what the operator knows is there without one, too.
    try:
        running = [pod for pod in pods if _pod_condition(pod, "Ready")] or [pod for pod in pods if _runs(pod)]
        if not running:
            why = f"`{kubectl.typed(f'describe aw {name}')}` says why"
            raise NotAvailable("no node of the World runs", remedy=unattended or why)
        running.sort(key=lambda pod: str(pod["metadata"]["labels"].get("app.kubernetes.io/component")) != "gateway")
        pod = str(running[0]["metadata"]["name"])
        with kubectl.forwarded(pod) as url:
            try:
                return await status_of(url, state)
            except GatewayUnreachable as error:
                raise NotAvailable(f"{pod} does not answer", remedy=f"read `{kubectl.typed(f'logs {pod}')}`") from error
    except AgentWorldError:
        if output is not Output.json:
            print_world(state)
        raise


@command(plugin)
def writer(
    world: Name = None,
    to: Annotated[str | None, typer.Option("--to", help="The Validator that is to be the writer from now on.")] = None,
    namespace: Namespace = "",
    context: Context = "",
) -> Answer:
    """Show the writer, which orders the actions, or choose another one: no action is lost, and blocks go on."""
    kubectl = Kubectl(namespace=namespace, context=context)
    found = kubectl.world(world)
    name = str(found["metadata"]["name"])
    says = ""
    if to is not None:
        before = [event["metadata"]["name"] for event in _transfers(kubectl, name)]
        kubectl.run("annotate", "--overwrite", f"{WORLDS}/{name}", f"{TRANSFER_TO}={to}")
        found = _transferred(kubectl, name)
        ended = [event for event in _transfers(kubectl, name) if event["metadata"]["name"] not in before]
        says = str(ended[-1]["message"]) if ended else ""
        if ended and ended[-1]["reason"] == reasons.TRANSFER_REFUSED:
            raise StateMismatch(says)
    known = (found.get("status") or {}).get("sequencer") or {}
    holder, term = known.get("holder") or None, known.get("term") or 0
    says = says or (f"{holder} writes, term {term}" if holder else f"no validator of {name} writes now")
    return Answer({"world": name, "holder_id": holder, "term": term, "message": says}, lambda: print_line(says))


def _transferred(kubectl: Kubectl, name: str) -> dict[str, Any]:
    """Waits until the operator has taken the wish away, and returns the World."""
    deadline = time.monotonic() + TRANSFER_SECONDS
    while True:
        found = kubectl.world(name)
        if TRANSFER_TO not in (found["metadata"].get("annotations") or {}):
            return found
        if time.monotonic() >= deadline:
            waits = [row["message"] for row in _conditions(found) if row["reason"] == reasons.WRITER_TRANSFER]
            says = waits[0] if waits else "the operator has not taken it up"
            look = f"`{kubectl.typed(f'describe aw {name}')}` shows the outcome"
            raise TimedOut(f"the transfer still waits: {says}", remedy=why_unattended(kubectl) or look)
        time.sleep(LOOK_SECONDS)


def _transfers(kubectl: Kubectl, name: str) -> list[dict[str, Any]]:
    """Returns the events about transfers of a World's writer, the newest last."""
    events = kubectl.read("events", f"--field-selector=involvedObject.kind=World,involvedObject.name={name}")["items"]
    ended = [item for item in events if item["reason"] in (reasons.WRITER_TRANSFERRED, reasons.TRANSFER_REFUSED)]
    return sorted(ended, key=lambda item: str(item.get("lastTimestamp") or ""))


@command(plugin)
def roll(world: Name = None, namespace: Namespace = "", context: Context = "") -> Answer:
    """Restart all pods of a World, one at a time, while it goes on."""
    kubectl = Kubectl(namespace=namespace, context=context)
    found, now_ms = kubectl.world(world), unix_ms()
    name, moment = str(found["metadata"]["name"]), timestamp(now_ms)
    kubectl.run("annotate", "--overwrite", f"{WORLDS}/{name}", f"{RESTARTED_AT}={moment}")
    waits = why_unattended(kubectl) or _what_a_roll_waits_for(found["spec"], now_ms=now_ms)
    does = f"not all pods of {name} restart yet: {waits}" if waits else f"the pods of {name} restart one at a time"
    says = f"{does}; `{kubectl.typed(f'describe aw {name}')}` shows how far that is"
    return Answer({"world": name, "restarted_at": moment, "message": says}, lambda: print_line(says))


def _what_a_roll_waits_for(spec: Mapping[str, Any], *, now_ms: int) -> str:
    """Returns what a World says against a roll now, empty for nothing."""
    for field in ("hibernated", "paused"):
        if spec.get(field):
            return f"spec.{field} is set; they are once it is false"
    held = validators_wait(read(UpdateStrategySpec, spec.get("updateStrategy")), now_ms=now_ms)
    return "" if held is None else held.waits


@command(plugin)
def sign(
    world: Name = None,
    document: Annotated[str, typer.Option("--document", help="Which of those that wait, as the World names it.")] = "",
    filename: Annotated[Path | None, typer.Option("--filename", "-f", help="A document in a file, to hand in.")] = None,
    namespace: Namespace = "",
    context: Context = "",
    output: OutputOption = Output.table,
) -> Answer:
    """Show a document of a shared world, and sign it with the governance key of your party.

    The key is read from its Secret, and written nowhere. A file gets the signature too; one that is complete is only
    handed in.
    """
    kubectl = Kubectl(namespace=namespace, context=context)
    found = kubectl.world(world)
    name = str(found["metadata"]["name"])
    if "join" not in found["spec"]:
        raise StateMismatch("is no party of a shared world", field="WORLD", value=name, remedy="see docs/governance.md")
    waiting = kubectl.read("configmap", f"{name}-unsigned").get("binaryData") or {}
    if filename is None and document not in waiting:
        remedy = f"name {' or '.join(waiting)}" if waiting else "nothing waits; hand a file in with --filename"
        raise NotFound("names no document that waits", field="--document", value=document or None, remedy=remedy)
    data = read_file(filename) if filename else base64.b64decode(waiting[document])
    draft = read_draft(data, file=str(filename or document))
    # The file's copy of the membership directory is genuine if it has the hash that the World's own nodes report.
    own_hash = ((found.get("status") or {}).get("directory") or {}).get("hash")
    own = draft.current if draft.current is not None and directory_hash(draft.current) == own_hash else None
    draft = with_own_names(draft, own)
    if draft.lacks():
        signer = _governance_key(kubectl, name, draft)
        confirm(draft, output, own)
        draft = draft.signed(signer)
        if filename is not None:
            draft = write_draft(filename, draft)
    patch = json.dumps({"binaryData": {draft.file_name: base64.b64encode(draft.encode()).decode()}})
    kubectl.run("patch", "configmap", f"{name}-unsigned", "--type=merge", "--patch-file=/dev/stdin", given=patch)
    facts = {"world": name, "document": draft.title, "missing": draft.missing()}
    says = f"signatures that are missing: {draft.missing()}" if draft.lacks() else "enough have signed it"
    if isinstance(draft.document, Genesis) and not draft.lacks():
        facts["genesis_hash"] = genesis_hash(draft.document)
        says += f"; spec.join.genesisHash is {facts['genesis_hash']}. {ONE_GENESIS}"
    return Answer(facts, lambda: print_line(f"{name} has {draft.title}; {says}"))


def _governance_key(kubectl: Kubectl, world: str, draft: Draft) -> Ed25519Signer:
    """Returns the key of a World whose signature a document lacks."""
    wanted = [key.key_id for lack in draft.lacks() for key in lack.keys]
    selector = f"--selector={WORLD_LABEL}={world},app.kubernetes.io/component=membership-key"
    for secret in kubectl.read("secrets", selector)["items"]:
        data = {entry: base64.b64decode(value) for entry, value in (secret.get("data") or {}).items()}
        if data.get("key-id", b"").decode(errors="replace").strip() in wanted and "private.pem" in data:
            return Ed25519Signer.from_pem(data["private.pem"], field=f"Secret {secret['metadata']['name']}")
    raise Unauthorized(f"{draft.title} lacks no signature that {world} can give", remedy=f"it needs {draft.missing()}")


@command(plugin)
async def restore(
    bucket: Bucket = None,
    filename: Files = None,
    identity: Identity = None,
    keys: Keys = None,
    new_keys: NewKeys = False,
    height: Height = None,
    region: Region = "",
    genesis_hash: GenesisHash = None,
    namespace: Namespace = "",
    context: Context = "",
) -> Answer:
    """Make a World again from its bucket alone, in a namespace where nothing of it is left.

    All blocks are checked first. The old World must not run any more: two copies would make two histories.
    """
    kubectl = Kubectl(namespace=namespace, context=context)
    here = [str(item["metadata"]["name"]) for item in kubectl.read(WORLDS)["items"]]  # before all blocks are checked
    async with lost_world(bucket, filename, identity, height=height, region=region, genesis_hash=genesis_hash) as lost:
        made = await lost.manifests(keys=keys, new_keys=new_keys)
    name = next(str(item["metadata"]["name"]) for item in made if item["kind"] == "World")
    if name in here:
        remedy = "name another namespace with -n"
        raise StateMismatch("is there already, and goes on as it is", field="World", value=name, remedy=remedy)
    for item in made:
        item["metadata"].pop("namespace", None)  # that of the lost World
    # A genesis with modules is too long for the annotation that an apply of the client's side makes.
    applied = kubectl.run("apply", "--server-side", "--filename=-", given=json.dumps({**_LIST, "items": made}))
    look = kubectl.typed(f"get aw {name} --watch")
    says = f"{name} goes on from its bucket; {why_unattended(kubectl) or f'`{look}` shows when it is ready'}"
    return Answer({"world": name, "applied": applied.splitlines()}, lambda: print_line(says))


@command(plugin)
def logs(
    world: Name = None,
    node: Annotated[str | None, typer.Option("--node", help="One pod alone, by its name.")] = None,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Go on until Ctrl-C.")] = False,
    previous: Annotated[bool, typer.Option("--previous", "-p", help="Of the run before, which crashed.")] = False,
    tail: Annotated[int, typer.Option("--tail", min=-1, help="Lines of each node; -1 for all.")] = 20,
    namespace: Namespace = "",
    context: Context = "",
    output: OutputOption = Output.table,
) -> None:
    """Print the logs of all nodes of a World, each line with the name of its pod."""
    kubectl = Kubectl(namespace=namespace, context=context)
    name = str(kubectl.world(world)["metadata"]["name"])
    which = [f"pod/{node}"] if node else [_nodes_of(name), "--max-log-requests=1000"]
    words = [
        "logs",
        *which,
        "--prefix",
        f"--tail={tail}",
        f"--follow={follow}".lower(),
        f"--previous={previous}".lower(),
    ]
    with kubectl.start(*words) as process:
        for line in process.stdout or ():
            pod, text = _named(line.rstrip("\n"))
            print_line(f"{pod}  {text}" if output is not Output.json else _as_json(pod, text))
    if process.returncode:
        raise typer.Exit(process.returncode)  # kubectl has said why


def _nodes_of(world: str) -> str:
    """Returns what selects the pods of a World that are nodes: a canary ends at once."""
    return f"--selector={WORLD_LABEL}={world},app.kubernetes.io/component!=canary"


def _named(line: str) -> tuple[str, str]:
    """Returns the pod and the text of a line that begins with ``[pod/NAME/CONTAINER] ``."""
    found = re.match(r"\[pod/([^/\]]+)/[^\]]*\] ?(.*)", line)
    return (found[1], found[2]) if found else ("", line)


def _as_json(pod: str, text: str) -> str:
    return json.dumps({"pod": pod, "line": text})


# What the operator says of a World, in the form in which a supervisor tells of a world on one machine.


def state_of(
    world: Mapping[str, Any],
    members: Sequence[Mapping[str, Any]],
    pods: Sequence[Mapping[str, Any]],
    *,
    unattended: str = "",
) -> WorldState:
    """Returns the state of a World from its resources, Validators and MembershipKeys, and its pods.

    ``unattended`` says since when no operator has written any of it; the pods are always those of now.
    """
    status = world.get("status") or {}
    head, sequencer, counts = (status.get(part) or {} for part in ("head", "sequencer", "validators"))
    wrong = [row for row in _conditions(world) if not is_expected(row) and row["message"]]
    said = dict.fromkeys(f"{row['reason']}: {row['message']}" for row in wrong if row["type"] == reasons.DEGRADED)
    notes = dict.fromkeys(f"{row['reason']}: {row['message']}" for row in wrong)
    by_name = {str(pod["metadata"]["name"]): pod for pod in pods}
    validators = [item for item in members if item["kind"] == "Validator"]
    followers = [pod for name, pod in by_name.items() if name not in [item["metadata"]["name"] for item in validators]]
    nodes = [_validator(item, by_name.get(str(item["metadata"]["name"]))) for item in validators]
    voting = [node.node_id for node in nodes if node.phase == "Voting"]
    if unattended:
        from_then = ". All but what runs is shown as it was then" if status else ""
        said = {f"OperatorGone: {unattended}{from_then}": None, **said}
    party = str(world["metadata"]["name"]) if "join" in world["spec"] else ""
    ready = len(voting) if unattended else counts.get("ready") or 0
    present, _, total = counts.get("votes", f"{ready}/{counts.get('desired') or 0}").partition("/")
    return WorldState(
        party=party,
        others=tuple(_other_party(row) for row in status.get("parties") or () if row["name"] != party),
        world=str(world["metadata"]["name"]),
        world_id=str(world["spec"].get("worldId") or world["metadata"]["name"]),
        genesis_hash=status.get("genesisHash", ""),
        gateway=(status.get("endpoints") or {}).get("gateway", ""),
        data="",
        phase="Unknown" if unattended else status.get("phase") or "Pending",
        height=head.get("height") or 0,
        block_hash=head.get("blockHash", ""),
        state_root=head.get("stateRoot", ""),
        writer="" if unattended and sequencer.get("holder") not in voting else sequencer.get("holder", ""),
        term=sequencer.get("term") or 0,
        epoch=(status.get("directory") or {}).get("epoch") or 0,
        voting=int(present),
        members=int(total),
        tolerates=counts.get("tolerates") or 0,
        nodes=(
            *nodes,
            *(_follower(pod) for pod in followers),
        ),
        keys=tuple(_key(item) for item in members if item["kind"] == "MembershipKey"),
        revocations=tuple(
            RevocationState(
                row["keyId"], row.get("reason", ""), row.get("appliedBy") or 0, tuple(row.get("pendingNodes") or ())
            )
            for row in status.get("revocations") or ()
        ),
        storage=StorageSummary(bucket_height=(status.get("storage") or {}).get("bucketHeight") or 0),
        problems=tuple(said),
        notes=tuple(note for note in notes if note not in said),
        conditions=tuple(_conditions(world)),
    )


def _other_party(row: Mapping[str, Any]) -> MemberState:
    """Returns the members of another party in one row, as the status has them."""
    names, phase = ", ".join(row["members"]), "Voting" if row["present"] == row["weight"] else "Away"
    seen = {"party": row["name"], "weight": row["weight"], "height": row["height"]}
    return MemberState(node_id=names, phase=phase, address="", **seen)


_NEEDS_POD = ("Starting", "Syncing", "Lagging", "Voting", "Serving")
"""Phases of a Validator that are over once its pod is."""


def _validator(item: Mapping[str, Any], pod: Mapping[str, Any] | None) -> NodeState:
    status, name = item.get("status") or {}, str(item["metadata"]["name"])
    wrong = [row for row in _conditions(item) if row["type"] == reasons.DEGRADED and row["status"] == TRUE]
    wrong += [row for row in _conditions(item) if row["type"] == reasons.READY and row["status"] != TRUE]
    # The operator removes the phase while it does not poll the node.
    phase = status.get("phase") or ("Unknown" if status.get("pod") else "Pending")
    message = wrong[0]["message"] if wrong else ""
    if phase in _NEEDS_POD and (pod is None or not _runs(pod)):
        phase, message = "Stopped", "its pod does not run" if pod else "its pod is gone"
    elif phase == "Voting" and pod is not None and not _pod_condition(pod, "Ready"):
        phase, message = "Starting", message or "its pod is not ready"
    return NodeState(
        name=name,
        node_id=item["spec"].get("validatorId") or name,
        kind="validator",
        phase=phase,
        height=(status.get("head") or {}).get("height") or 0,
        lag=status.get("lag") or 0,
        epoch=status.get("directoryEpoch") or 0,
        restarts=0 if pod is None else _restarts(pod),
        message=message,
    )


def _follower(pod: Mapping[str, Any]) -> NodeState:
    name = str(pod["metadata"]["name"])
    kind = str(pod["metadata"]["labels"].get("app.kubernetes.io/component"))
    phase = "Serving" if _pod_condition(pod, "Ready") else "Starting"
    return NodeState(name=name, node_id=name, kind=kind, phase=phase, restarts=_restarts(pod))


def _key(item: Mapping[str, Any]) -> MembershipKeyState:
    status = item.get("status") or {}
    rotating = [
        row["message"] for row in _conditions(item) if row["type"] == reasons.ROTATING and row["status"] == TRUE
    ]
    return MembershipKeyState(
        name=str(item["metadata"]["name"]),
        purpose=item["spec"].get("purpose", ""),
        validator=item["spec"].get("validator", ""),
        active_key_id=status.get("activeKeyId", ""),
        generations=tuple(
            {"generation": row.get("generation"), "key_id": row["keyId"], "state": row.get("state", "")}
            for row in status.get("keys") or ()
        ),
        waits_for=rotating[0] if rotating else "",
    )


def _conditions(item: Mapping[str, Any]) -> list[dict[str, Any]]:
    return list((item.get("status") or {}).get("conditions") or ())


def _pod_condition(pod: Mapping[str, Any], kind: str) -> bool:
    return any(row["type"] == kind and row["status"] == TRUE for row in _conditions(pod))


def _runs(pod: Mapping[str, Any]) -> bool:
    return bool((pod.get("status") or {}).get("phase") == "Running")


def _restarts(pod: Mapping[str, Any]) -> int:
    return sum(int(row.get("restartCount") or 0) for row in (pod.get("status") or {}).get("containerStatuses") or ())
