"""The commands of the ``kubectl agentworld`` plugin, which manages Worlds with the user's kubectl permissions."""

from __future__ import annotations

import base64
import contextlib
import json
import os
import re
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any
from urllib.parse import quote

import typer

from agentworld_cli.accounts import (
    Issuer,
    Names,
    NamesFile,
    convert_accounts,
    read_names,
    select_id_claims,
)
from agentworld_cli.app import Answer, Group, app, command
from agentworld_cli.bucket_restore import open_restore_job
from agentworld_cli.formats import Output, print_json, print_line
from agentworld_cli.governance.draft_files import SAME_GENESIS_NOTE, write_draft
from agentworld_cli.governance.signing_prompt import confirm, with_own_names
from agentworld_cli.known_genesis import KnownGenesis, announce_genesis
from agentworld_cli.kubectl.access import choose_pod, connect_to_pod, find_access, find_client_access, is_gateway
from agentworld_cli.kubectl.operator_liveness import missing_operator_warning
from agentworld_cli.kubectl.runner import WORLDS, Kubectl
from agentworld_cli.kubectl.sharing import share_world
from agentworld_cli.kubectl.status import build_world_state, conditions_of, is_pod_running
from agentworld_cli.node_status import fetch_status_answer
from agentworld_cli.options import (
    Bucket,
    FromSnapshot,
    GenesisHash,
    Identity,
    KeysDir,
    NewKeys,
    OutputOption,
    Region,
    RestoreFiles,
    RestoreHeight,
)
from agentworld_cli.output import errors
from agentworld_cli.revoking import Revoke, parse_revoked
from agentworld_cli.stored_help import CONTEXT_SETTINGS
from agentworld_cli.tickets import Expires, Players, parse_lifetime, parse_players
from agentworld_cli.world_view import print_world
from agentworld_client.access.credential_lookup import TOKEN_FILE_VARIABLE, TOKEN_VARIABLE
from agentworld_client.access.credentials import Endpoint
from agentworld_client.access.token_scope import GATEWAY_VARIABLE, environment_gateway
from agentworld_client.errors import GatewayUnreachable, is_tls_failure
from agentworld_control import conditions as reasons
from agentworld_core.errors import AgentWorldError, NotAvailable, NotFound, StateMismatch, TimedOut, Unauthorized
from agentworld_core.ledger.genesis import genesis_hash
from agentworld_core.manifests.fields import read_spec
from agentworld_core.manifests.world_spec import UpdateStrategySpec
from agentworld_core.membership.directory import directory_hash
from agentworld_core.membership.drafts import Draft, read_draft
from agentworld_core.messages import Genesis
from agentworld_core.planning.rollout import RESTARTED_AT, validator_rollout_hold
from agentworld_core.planning.topology import TRANSFER_TO, WORLD_LABEL
from agentworld_core.signing import Ed25519Signer
from agentworld_util.clock import timestamp, unix_ms
from agentworld_util.input_files import read_file

TRANSFER_TIMEOUT_SECONDS = 60.0
POLL_SECONDS = 1.0
_LIST = {"apiVersion": "v1", "kind": "List"}

plugin = typer.Typer(
    name="kubectl agentworld",
    cls=Group,
    help="Manage the Worlds in your cluster, using your kubectl credentials.",
    no_args_is_help=True,
    pretty_exceptions_enable=False,
    rich_markup_mode=None,
    context_settings=CONTEXT_SETTINGS,
)

Name = Annotated[
    str | None, typer.Argument(metavar="WORLD", help="The name of the World. Optional if the namespace has only one.")
]
RequiredName = Annotated[str, typer.Argument(metavar="WORLD", help="The name of the World.")]
Namespace = Annotated[
    str,
    typer.Option("--namespace", "-n", help="The World's namespace. Default: the namespace of the kubeconfig context."),
]
Context = Annotated[str, typer.Option("--context", help="The kubeconfig context to use.")]


@command(plugin)
async def status(
    world: Name = None, namespace: Namespace = "", context: Context = "", output: OutputOption = Output.table
) -> Answer:
    """Show the status of a World and its nodes, like `agentworld status` for a local world.

    The credentials are read from its Secrets, as for `kubectl agentworld run`.

    Examples:
        kubectl agentworld status aurora -n worlds
    """
    kubectl = Kubectl(namespace=namespace, context=context)
    resource = kubectl.world(world)
    name = str(resource["metadata"]["name"])
    members = _read_members(kubectl)
    pods = kubectl.read("pods", _node_selector(name))["items"]
    operator_warning = missing_operator_warning(kubectl)
    state = build_world_state(
        resource, [item for item in members if item["spec"]["world"] == name], pods, operator_warning=operator_warning
    )
    # A node has more recent information than the operator. If no node responds, we still print the operator's view.
    try:
        access = find_access(kubectl, resource, _require_pod(kubectl, name, pods, operator_warning=operator_warning))
        pod = access.pod
        with connect_to_pod(kubectl, access) as url:
            try:
                return await fetch_status_answer(url, state)
            except GatewayUnreachable as error:
                if is_tls_failure(error):
                    raise
                raise NotAvailable(
                    f"pod {pod} is not responding", remedy=f"read `{kubectl.format_command(f'logs {pod}')}`"
                ) from error
    except AgentWorldError:
        if output is not Output.json:
            print_world(state)
        raise


def _require_pod(
    kubectl: Kubectl, world: str, pods: Sequence[Mapping[str, Any]], *, operator_warning: str = ""
) -> Mapping[str, Any]:
    """Return the pod to connect to, or raise NotAvailable if none is running."""
    pod = choose_pod(pods)
    if pod is None:
        hint = f"run `{kubectl.format_command(f'describe aw {world}')}` to see why"
        raise NotAvailable("none of the World's nodes is running", remedy=operator_warning or hint)
    return pod


@command(plugin)
def run(
    world: RequiredName,
    words: Annotated[
        list[str], typer.Argument(metavar="COMMAND...", help="An `agentworld` command and its options, after `--`.")
    ],
    node: Annotated[str | None, typer.Option("--node", help="The pod to connect to. Default: a ready gateway.")] = None,
    namespace: Namespace = "",
    context: Context = "",
    output: OutputOption = Output.table,
) -> None:
    """Run an `agentworld` command on this machine against a World, through a port forward.

    The command uses the node's internal port if you may read the Secret WORLD-internal. That port also serves the audit
    log, peers and governance. Otherwise it uses the client port, with AGENTWORLD_TOKEN or the strongest token whose
    Secret you may read. It needs no CA file.

    Examples:
        kubectl agentworld run aurora -- verify
        kubectl agentworld run aurora --node aurora-0 -- network peers
    """
    kubectl = Kubectl(namespace=namespace, context=context)
    resource = kubectl.world(world)
    pods = kubectl.read("pods", _node_selector(world))["items"]
    names = [pod["metadata"]["name"] for pod in pods]
    if node is not None and node not in names:
        remedy = f"specify {' or '.join(names)}" if names else None
        raise NotFound(f"{world} has no such pod", field="--node", value=node, remedy=remedy)
    if node is not None and not is_pod_running(pods[names.index(node)]):
        raise NotAvailable("the pod is not running", field="--node", value=node, remedy="choose another pod")
    pod = _require_pod(kubectl, world, pods) if node is None else pods[names.index(node)]
    access = find_access(kubectl, resource, pod)
    if access.note and output is not Output.json:
        errors.print(f"note: {access.note}")
    genesis = KnownGenesis(resource.get("status", {}).get("genesisHash", ""), "the World's status")

    def find_successor() -> str:
        if node is not None or not is_gateway(pod):
            return access.pod
        gateways = list(filter(is_gateway, kubectl.read("pods", _node_selector(world))["items"]))
        return str(_require_pod(kubectl, world, gateways)["metadata"]["name"])

    connection = connect_to_pod(kubectl, access, find_successor=find_successor)
    with connection as url, _gateway_variables(url), announce_genesis(url, genesis):
        # The command runs in this process, so that the credentials appear in no argument and no environment.
        app([*words, "--output=json"] if output is Output.json else words, prog_name="agentworld")


@contextlib.contextmanager
def _gateway_variables(url: str) -> Iterator[None]:
    """Set AGENTWORLD_GATEWAY. The token of its former value is hidden, or a worker process would send it to ``url``."""
    hidden = (TOKEN_VARIABLE, TOKEN_FILE_VARIABLE) if environment_gateway() else ()
    changes = {GATEWAY_VARIABLE: url, **dict.fromkeys(hidden, "")}
    previous = {name: os.environ.get(name, "") for name in changes}
    os.environ.update(changes)
    try:
        yield
    finally:
        os.environ.update(previous)


@command(plugin)
def ui(
    world: Name = None, namespace: Namespace = "", context: Context = "", output: OutputOption = Output.table
) -> None:
    """Print a link to a World's web UI, and forward a local port to it until Ctrl-C.

    The link contains AGENTWORLD_TOKEN or the strongest token whose Secret you may read, so do not pass it on. With TLS,
    the browser warns about a certificate that it cannot verify.

    Examples:
        kubectl agentworld ui aurora
    """
    kubectl = Kubectl(namespace=namespace, context=context)
    resource = kubectl.world(world)
    name = str(resource["metadata"]["name"])
    pod = _require_pod(kubectl, name, kubectl.read("pods", _node_selector(name))["items"])
    access = find_client_access(kubectl, resource, pod)
    with kubectl.port_forward(access.pod, access.port) as forward:
        token = access.credentials.token
        link = f"{access.url(forward.port)}/" + (f"#token={quote(token, safe='')}" if token else "")
        if output is Output.json:
            print_json({"world": name, "url": link})
        else:
            print_line(f"open the web UI{f' {access.note}' if access.note else ''} (Ctrl-C to stop): {link}")
        forward.wait()


@command(plugin)
def share(
    world: Name = None,
    players: Players = None,
    expires: Expires = None,
    revoke: Revoke = None,
    public: Annotated[
        str,
        typer.Option(
            "--public",
            metavar="URL",
            help="The URL at which players reach the World. Default: its Ingress or HTTPRoute.",
        ),
    ] = "",
    namespace: Namespace = "",
    context: Context = "",
    output: OutputOption = Output.table,
) -> Answer:
    """Print a link and a QR code for each player of a World.

    Each link has a ticket, which is valid for one agent. You need read access to the Secret WORLD-tickets, and for
    --revoke also the right to patch it. Deleting that Secret revokes all tickets.

    Examples:
        kubectl agentworld share aurora --player ada,bob
        kubectl agentworld share aurora --revoke ada --player ada
    """
    revoked_ids = parse_revoked(revoke)
    agent_ids = parse_players(players or ()) if players or not revoked_ids else []
    lifetime_ms = parse_lifetime(expires, agent_ids)
    kubectl = Kubectl(namespace=namespace, context=context)
    resource = kubectl.world(world)
    node = _reach_node(kubectl, resource)
    return share_world(
        kubectl,
        resource,
        agent_ids,
        public=public,
        lifetime_ms=lifetime_ms,
        revoke=revoked_ids,
        node=node,
        output=output,
    )


@contextlib.contextmanager
def _reach_node(kubectl: Kubectl, world: dict[str, Any]) -> Iterator[Endpoint]:
    name = world["metadata"]["name"]
    pod = _require_pod(kubectl, name, kubectl.read("pods", _node_selector(name))["items"])
    access = find_access(kubectl, world, pod)
    with connect_to_pod(kubectl, access) as url:
        yield Endpoint(url, access.credentials)


@command(plugin)
def accounts(
    world: RequiredName,
    names: Names = None,
    file: NamesFile = None,
    issuer: Issuer = "",
    namespace: Namespace = "",
    context: Context = "",
) -> Answer:
    """Show the agent ID of an account at an identity provider, or the account of an agent ID.

    An ID is looked up among the given accounts and in the logs of the World's pods. The exit code is 1 if it is not
    found.

    Examples:
        kubectl agentworld accounts aurora ada@example.com
    """
    wanted = read_names(names, file)
    kubectl = Kubectl(namespace=namespace, context=context)
    resource = kubectl.world(world)
    selector, id_claims = _node_selector(resource["metadata"]["name"]), select_id_claims(resource, issuer)
    return convert_accounts(wanted, id_claims, read_logs=lambda: read_node_logs(kubectl, selector))


@command(plugin)
def leader(
    world: Name = None,
    to: Annotated[str | None, typer.Option("--to", help="The Validator that becomes the leader.")] = None,
    namespace: Namespace = "",
    context: Context = "",
) -> Answer:
    """Show the leader (the validator that orders actions), or transfer leadership with --to.

    A transfer loses no action, and block production continues.

    Examples:
        kubectl agentworld leader aurora
        kubectl agentworld leader aurora --to aurora-1
    """
    kubectl = Kubectl(namespace=namespace, context=context)
    resource = kubectl.world(world)
    name = str(resource["metadata"]["name"])
    message = ""
    if to is not None:
        old_event_names = [event["metadata"]["name"] for event in _transfer_events(kubectl, name)]
        kubectl.run("annotate", "--overwrite", f"{WORLDS}/{name}", f"{TRANSFER_TO}={to}")
        resource = _wait_for_transfer(kubectl, name)
        new_events = [
            event for event in _transfer_events(kubectl, name) if event["metadata"]["name"] not in old_event_names
        ]
        if new_events:
            message = str(new_events[-1]["message"])
            if new_events[-1]["reason"] == reasons.TRANSFER_REFUSED:
                raise StateMismatch(message)
    leader = (resource.get("status") or {}).get("sequencer") or {}
    holder, term = leader.get("holder") or None, leader.get("term") or 0
    if not message:
        message = f"{holder} is the leader (term {term})" if holder else f"{name} currently has no leader"
    return Answer({"world": name, "holder_id": holder, "term": term, "message": message}, lambda: print_line(message))


def _wait_for_transfer(kubectl: Kubectl, name: str) -> dict[str, Any]:
    """Wait until the operator has handled a request to move the leader role, and return the World.

    The request is an annotation on the World, which the operator then removes. Raises TimedOut if it is still there
    after ``TRANSFER_TIMEOUT_SECONDS``.
    """
    deadline = time.monotonic() + TRANSFER_TIMEOUT_SECONDS
    while True:
        resource = kubectl.world(name)
        if TRANSFER_TO not in (resource["metadata"].get("annotations") or {}):
            return resource
        if time.monotonic() >= deadline:
            pending_reasons = [
                row["message"] for row in conditions_of(resource) if row["reason"] == reasons.LEADER_TRANSFER
            ]
            reason = pending_reasons[0] if pending_reasons else "the operator has not processed the request"
            hint = f"`{kubectl.format_command(f'describe aw {name}')}` shows the outcome"
            raise TimedOut(
                f"the leader transfer is still pending: {reason}", remedy=missing_operator_warning(kubectl) or hint
            )
        time.sleep(POLL_SECONDS)


def _transfer_events(kubectl: Kubectl, name: str) -> list[dict[str, Any]]:
    """Return the Kubernetes events about completed or rejected leader transfers of a World, oldest first."""
    events = kubectl.read("events", f"--field-selector=involvedObject.kind=World,involvedObject.name={name}")["items"]
    transfers = [item for item in events if item["reason"] in (reasons.LEADER_TRANSFERRED, reasons.TRANSFER_REFUSED)]
    return sorted(transfers, key=lambda item: str(item.get("lastTimestamp") or ""))


@command(plugin)
def restart(world: Name = None, namespace: Namespace = "", context: Context = "") -> Answer:
    """Restart all pods of a World one at a time, while the World keeps running.

    Examples:
        kubectl agentworld restart aurora
    """
    kubectl = Kubectl(namespace=namespace, context=context)
    resource, now_ms = kubectl.world(world), unix_ms()
    name, restarted_at = str(resource["metadata"]["name"]), timestamp(now_ms)
    kubectl.run("annotate", "--overwrite", f"{WORLDS}/{name}", f"{RESTARTED_AT}={restarted_at}")
    blocker = missing_operator_warning(kubectl) or _restart_blocker(resource["spec"], now_ms=now_ms)
    progress = (
        f"the restart of {name} is delayed for some or all pods: {blocker}"
        if blocker
        else f"restarting the pods of {name} one at a time"
    )
    message = f"{progress}; `{kubectl.format_command(f'describe aw {name}')}` shows the progress"
    return Answer({"world": name, "restarted_at": restarted_at, "message": message}, lambda: print_line(message))


def _restart_blocker(spec: Mapping[str, Any], *, now_ms: int) -> str:
    """Return the reason why a World's spec delays a rolling restart, or an empty string if it does not."""
    for field in ("hibernated", "paused"):
        if spec.get(field):
            return f"spec.{field} is true, and the pods will restart once it is false"
    delay = validator_rollout_hold(read_spec(UpdateStrategySpec, spec.get("updateStrategy")), now_ms=now_ms)
    return "" if delay is None else delay.wait_reason


@command(plugin)
def sign(
    world: Name = None,
    document: Annotated[
        str, typer.Option("--document", help="Name of the pending document to sign, as the World reports it.")
    ] = "",
    filename: Annotated[
        Path | None, typer.Option("--filename", "-f", help="A file with the document to sign and submit.")
    ] = None,
    namespace: Namespace = "",
    context: Context = "",
    output: OutputOption = Output.table,
) -> Answer:
    """Show a governance document of a shared world, and sign it with your party's governance key.

    The key is read from its Secret and is never written anywhere. With --filename, the signature is also added to that
    file. A document that already has enough signatures is submitted without signing.

    Examples:
        kubectl agentworld sign ada --filename genesis.cbor
    """
    kubectl = Kubectl(namespace=namespace, context=context)
    resource = kubectl.world(world)
    name = str(resource["metadata"]["name"])
    if "join" not in resource["spec"]:
        raise StateMismatch(
            "is not a party of a shared world",
            field="WORLD",
            value=name,
            remedy="see docs/operations/key-rotation.md",
        )
    waiting = kubectl.read("configmap", f"{name}-unsigned").get("binaryData") or {}
    if filename is None and document not in waiting:
        remedy = (
            f"specify {' or '.join(waiting)}" if waiting else "no document is pending; submit a file with --filename"
        )
        raise NotFound("must name a pending document", field="--document", value=document or None, remedy=remedy)
    data = read_file(filename) if filename else base64.b64decode(waiting[document])
    draft = read_draft(data, file=str(filename or document))
    # The file's copy of the membership directory is genuine if it has the hash that the World's own nodes report.
    reported_hash = ((resource.get("status") or {}).get("directory") or {}).get("hash")
    trusted_directory = (
        draft.current if draft.current is not None and directory_hash(draft.current) == reported_hash else None
    )
    draft = with_own_names(draft, trusted_directory)
    if draft.lacks():
        signer = _load_governance_key(kubectl, name, draft)
        confirm(draft, output, trusted_directory)
        draft = draft.signed(signer)
        if filename is not None:
            draft = write_draft(filename, draft)
    patch = json.dumps({"binaryData": {draft.file_name: base64.b64encode(draft.encode()).decode()}})
    kubectl.run("patch", "configmap", f"{name}-unsigned", "--type=merge", "--patch-file=/dev/stdin", input_text=patch)
    summary = {"world": name, "document": draft.title, "missing": draft.missing()}
    message = f"missing signatures: {draft.missing()}" if draft.lacks() else "it has enough signatures"
    if isinstance(draft.document, Genesis) and not draft.lacks():
        summary["genesis_hash"] = genesis_hash(draft.document)
        message += f"; spec.join.genesisHash is {summary['genesis_hash']}. {SAME_GENESIS_NOTE}"
    return Answer(summary, lambda: print_line(f"submitted {draft.title} to {name}; {message}"))


def _load_governance_key(kubectl: Kubectl, world: str, draft: Draft) -> Ed25519Signer:
    """Load a private governance key from the World's Secrets, to add a signature that ``draft`` still needs.

    Raises Unauthorized if the Secrets have no such key.
    """
    needed_key_ids = [key.key_id for shortfall in draft.lacks() for key in shortfall.keys]
    selector = f"--selector={WORLD_LABEL}={world},app.kubernetes.io/component=membership-key"
    for secret in kubectl.read("secrets", selector)["items"]:
        data = {entry: base64.b64decode(value) for entry, value in (secret.get("data") or {}).items()}
        if data.get("key-id", b"").decode(errors="replace").strip() in needed_key_ids and "private.pem" in data:
            return Ed25519Signer.from_pem(data["private.pem"], field=f"Secret {secret['metadata']['name']}")
    raise Unauthorized(
        f"{world} has no key whose signature {draft.title} still needs", remedy=f"missing signatures: {draft.missing()}"
    )


@command(plugin)
async def restore(
    bucket: Bucket = None,
    filename: RestoreFiles = None,
    identity: Identity = None,
    from_snapshot: FromSnapshot = False,
    keys: KeysDir = None,
    new_keys: NewKeys = False,
    height: RestoreHeight = None,
    region: Region = "",
    genesis_hash: GenesisHash = None,
    namespace: Namespace = "",
    context: Context = "",
) -> Answer:
    """Restore a World from its bucket alone, in a namespace that has none of its resources.

    Without --from-snapshot, all blocks are verified first. The command fails if the World could not commit blocks or be
    governed. Beside a running original, the restored World stays a separate copy without a backup.

    Examples:
        kubectl agentworld restore s3://backups/worlds/aurora -f credentials.yaml --identity age.key --from-snapshot
    """
    kubectl = Kubectl(namespace=namespace, context=context)
    # Query the cluster first, so that an access error appears before the slow verification.
    existing_names = [str(item["metadata"]["name"]) for item in kubectl.read(WORLDS)["items"]]
    async with open_restore_job(
        bucket,
        filename,
        identity,
        height=height,
        region=region,
        genesis_hash=genesis_hash,
        keys=keys,
        new_keys=new_keys,
        from_snapshot=from_snapshot,
    ) as restore_job:
        manifests = await restore_job.manifests()
    name = next(str(item["metadata"]["name"]) for item in manifests if item["kind"] == "World")
    if name in existing_names:
        remedy = "choose another namespace with -n"
        raise StateMismatch("already exists and was left unchanged", field="World", value=name, remedy=remedy)
    for item in manifests:
        item["metadata"].pop("namespace", None)  # This is the namespace of the original World.
    # A genesis with modules is too large for the annotation that a client-side apply writes.
    applied = kubectl.run(
        "apply", "--server-side", "--filename=-", input_text=json.dumps({**_LIST, "items": manifests})
    )
    watch_command = kubectl.format_command(f"get aw {name} --watch")
    advice = missing_operator_warning(kubectl) or f"`{watch_command}` shows when it is ready"
    message = f"{name} is being restored from its bucket; {advice}"
    if from_snapshot:
        message += "\nkeep the bucket until the World is ready and no longer reports status.storage.bucketNeededBlocks"
    return Answer({"world": name, "applied": applied.splitlines()}, lambda: print_line(message))


@command(plugin)
def logs(
    world: Name = None,
    node: Annotated[str | None, typer.Option("--node", help="Print only the logs of this pod.")] = None,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Stream the logs until Ctrl-C.")] = False,
    previous: Annotated[
        bool,
        typer.Option("--previous", "-p", help="Print the logs of the previous container, for example after a crash."),
    ] = False,
    tail: Annotated[int, typer.Option("--tail", min=-1, help="Number of recent lines per node. Use -1 for all.")] = 20,
    namespace: Namespace = "",
    context: Context = "",
    output: OutputOption = Output.table,
) -> None:
    """Print the logs of all nodes of a World, with the pod name before each line.

    Examples:
        kubectl agentworld logs aurora --follow
    """
    kubectl = Kubectl(namespace=namespace, context=context)
    name = str(kubectl.world(world)["metadata"]["name"])
    targets = [f"pod/{node}"] if node else [_node_selector(name), "--max-log-requests=1000"]
    arguments = [
        "logs",
        *targets,
        "--container=node",  # an injected sidecar may be the pod's first container
        "--prefix",
        f"--tail={tail}",
        f"--follow={follow}".lower(),
        f"--previous={previous}".lower(),
    ]
    with kubectl.start(*arguments) as process:
        for line in process.stdout or ():
            pod, text = _split_log_line(line.rstrip("\n"))
            print_line(f"{pod}  {text}" if output is not Output.json else _as_json(pod, text))
    if process.returncode:
        raise typer.Exit(process.returncode)  # kubectl has already printed the error.


def _read_members(kubectl: Kubectl) -> list[dict[str, Any]]:
    """Return the Validators, MembershipKeys, WorldModules and AgentKeys of the namespace."""
    kinds = [f"{plural}.agentworld.dev" for plural in ("validators", "membershipkeys", "worldmodules", "agentkeys")]
    # The user's role may not include the last two kinds. Any other cause fails the last request too.
    for count in (4, 3):
        with contextlib.suppress(Unauthorized):
            return list(kubectl.read(",".join(kinds[:count]))["items"])
    return list(kubectl.read(",".join(kinds[:2]))["items"])


def _node_selector(world: str) -> str:
    """Return the kubectl option that selects a World's node pods.

    It excludes the canary pods, which the operator runs briefly to test a new image.
    """
    return f"--selector={WORLD_LABEL}={world},app.kubernetes.io/component!=canary"


def _split_log_line(line: str) -> tuple[str, str]:
    """Split a log line with kubectl's ``[pod/NAME/CONTAINER]`` prefix into the pod name and the text."""
    match = re.match(r"\[pod/([^/\]]+)/[^\]]*\] ?(.*)", line)
    return (match[1], match[2]) if match else ("", line)


def _as_json(pod: str, text: str) -> str:
    return json.dumps({"pod": pod, "line": text})


def read_node_logs(kubectl: Kubectl, selector: str) -> Iterator[str]:
    """Yield the log lines of the selected pods, also from before their last restart. Warn of each unreadable log."""
    for pod in kubectl.read("pods", selector)["items"]:
        name, containers = pod["metadata"]["name"], pod.get("status", {}).get("containerStatuses", ())
        has_restarted = any(row["name"] == "node" and row.get("restartCount") for row in containers)
        for previous in ("true", "false") if has_restarted else ("false",):
            options = ("--container=node", f"--previous={previous}", "--request-timeout=60s")
            try:
                yield from kubectl.run("logs", f"pod/{name}", *options).splitlines()
            except AgentWorldError as error:
                errors.print(f"warning: the accounts in a log of {name} are missing: {error}")
