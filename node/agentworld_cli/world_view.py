"""Display of a world's state: a live table for terminals, log lines for pipes, JSON, and a one-time summary."""

from __future__ import annotations

import dataclasses
import shlex
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from rich.text import Text

from agentworld_cli.formats import print_json
from agentworld_cli.live_text import LiveText
from agentworld_cli.local_worlds import world_arguments
from agentworld_cli.output import console, labeled, print_pairs, rows_text
from agentworld_client.nodes.disk_time import WARNING_SECONDS, describe_time_left
from agentworld_client.nodes.status import BACKUP_DAMAGED, NO_KEYS
from agentworld_control.conditions import RULES_FAILING
from agentworld_control.modules.observed import describe_undeclared
from agentworld_core.manifests.fields import format_duration
from agentworld_core.planning.node_config import PEERS_FILE, SETTINGS_FILE
from agentworld_node.config_files import read_peers, read_settings
from agentworld_node.util.logs import local_time
from agentworld_supervisor import interfaces
from agentworld_supervisor.endpoints import read_default_token, read_policy
from agentworld_supervisor.status import (
    RESPONSIVE_PHASES,
    STOPPING_PHASE,
    ModuleState,
    WorldState,
    describe_changes,
    phase_text,
)
from agentworld_supervisor.summaries import group_alike
from agentworld_util.text import listing

HEARTBEAT_SECONDS = 10.0
MAX_SHOWN_EVENTS = 6
_STYLES = {
    "Voting": "green",
    "Serving": "green",
    "Active": "green",
    "Failed": "red",
    "Stalled": "red",
    "Away": "red",
    "Lagging": "yellow",
    "Waiting": "yellow",
    "Draining": "yellow",
}


class LiveView:
    """A table of the world's nodes that is redrawn in place, with the most recent changes below it."""

    def __init__(self) -> None:
        self._live = LiveText(console)
        self._events: list[str] = []
        self._last: WorldState | None = None

    def __enter__(self) -> LiveView:
        self._live.__enter__()
        return self

    def __exit__(self, *exc_info: Any) -> None:
        self._live.__exit__(*exc_info)

    def show(self, state: WorldState) -> None:
        """Redraw the display with a new state."""
        if self._last is not None:
            now = time.strftime("%H:%M:%S")
            self._events += [f"{now} {line}" for line in describe_changes(self._last, state)]
            del self._events[:-MAX_SHOWN_EVENTS]
        self._last = state
        self._live.show(Text("\n").join([world_table(state), *(Text(line, style="dim") for line in self._events)]))


class PlainView:
    """A view for logs and pipes: one line per change, and a summary every ten seconds while blocks are committed."""

    def __init__(self, write: Callable[[str], None]):
        self._write = write
        self._last: WorldState | None = None
        self._shown_height = -1
        self._next_heartbeat = 0.0

    def show(self, state: WorldState) -> None:
        """Write the changes since the previous state, and the summary line if it is due."""
        lines = describe_changes(self._last or _without_problems(state), state)
        for line in lines:
            self._write(_with_timestamp(line))
        self._last = state
        now = time.monotonic()
        if state.height != self._shown_height and now >= self._next_heartbeat and state.phase == "Running":
            self._write(_with_timestamp(headline(state)))
            self._shown_height = state.height
            self._next_heartbeat = now + HEARTBEAT_SECONDS


class JsonView:
    """A view that prints the whole state as one line of JSON whenever it changes."""

    def __init__(self) -> None:
        self._last: WorldState | None = None

    def show(self, state: WorldState) -> None:
        if state != self._last:
            print_json(dataclasses.asdict(state))
        self._last = state


def _without_problems(state: WorldState) -> WorldState:
    """Return a state with its failures and problems removed.

    The first state is compared with this baseline, so that problems that exist from the start are reported too.
    """
    nodes = [dataclasses.replace(node, phase="Starting") if node.phase == "Failed" else node for node in state.nodes]
    return dataclasses.replace(state, nodes=tuple(nodes), problems=(), modules=(), agent_keys=())


def headline(state: WorldState) -> str:
    """Summarize a world in one line: height, leader, validators, epoch and state root."""
    parts = [
        f"height {state.height}",
        f"party of {state.world_id}" if state.party else f"leader {state.writer or '-'} (term {state.term})",
        f"validators {'?' if state.voting is None else state.voting}/{state.members}",
        f"epoch {state.epoch}" + (f" ({state.pending_epoch} pending)" if state.pending_epoch else ""),
        f"state root {state.state_root or '-'}",
    ]
    return ", ".join(parts)


def world_table(state: WorldState) -> Text:
    """Return a world's headline with tables of its nodes, the other parties' validators and its WorldModules."""
    title = Text(f"World {state.world}: {phase_text(state.phase)}, {headline(state)}", style="bold")
    rows = [
        (
            node.node_id,
            node.kind,
            Text(node.phase, style=_STYLES.get(node.phase, "")),
            # A node that has reported its status has an epoch. Otherwise, 0 is only a placeholder.
            node.height if node.epoch or node.height else None,
            node.lag if (node.epoch or node.height) and node.phase != "Unknown" else None,
            node.epoch or None,
            "leader" if node.node_id == state.writer and not state.party else "",
            node.restarts,
            node.message,
        )
        for node in state.nodes
    ]
    tables = [rows_text(["Node", "Kind", "Phase", "Height", "Lag", "Epoch", "", "Restarts", ""], rows)]
    others = [
        (item.node_id, Text(item.phase, style=_STYLES[item.phase]), item.height, item.weight, item.address)
        for item in state.others
    ]
    if others:
        tables.append(rows_text(["Other parties' nodes", "Phase", "Height", "Weight", "Address"], others))
    modules = [
        (
            module.name,
            Text(module.phase, style=_STYLES.get(module.phase, "")),
            module.version or None,
            module.source_hash[:12] or None,
            module.built_by or None,
            module.since_height if module.version else None,
            _module_remark(module),
        )
        for module in state.modules
    ]
    if modules:
        tables.append(rows_text(["Module", "Phase", "Version", "Source", "Built by", "Since height", ""], modules))
    return Text("\n").join([title, *tables])


def _module_remark(module: ModuleState) -> str:
    if module.phase != "Active":
        return module.reason
    return RULES_FAILING if module.failure else ""


def _print_disk(seconds_left: int | None) -> None:
    text = describe_time_left(seconds_left)
    if seconds_left is None:
        console.print(f"disk {text}")
    elif seconds_left < WARNING_SECONDS:
        remedy = "expand the volume (and spec.storage.maxBlobBytes, if set), or enable spec.storage.pruneToBucket"
        console.print(labeled("disk", "yellow", f"{text}; {remedy}"))
    else:
        console.print(labeled("disk", "green", text))


def print_world(state: WorldState) -> None:
    """Print the full status of a world: nodes, keys, revocations, backup, share links, problems and notes."""
    console.print(world_table(state))
    if state.progress and not state.stalled:  # A stall is reported in the notes instead, with its reason.
        console.print(labeled("progress", "green", state.progress))
    _print_engines(state)
    if state.keys:
        console.print(rows_text(["Key", "Signs for", "Generation", "Key ID", "State", ""], key_rows(state)))
    if state.agent_keys:
        console.print(rows_text(["AgentKey", "Agent", "Phase", "Reason", "Since height"], _agent_key_rows(state)))
    if state.revocations:
        rows = [
            (item.key_id, item.reason, item.applied_by, ", ".join(item.pending_nodes)) for item in state.revocations
        ]
        console.print(rows_text(["Revoked", "Reason", "Confirmed by", "Pending"], rows))
    _print_backup(state)
    _print_disk(state.storage.seconds_left)
    print_access(state)
    if link := web_link(state):
        console.print(f"web UI: {link}")
    if command := observe_command(state):
        console.print(f"to observe: {command}")
    print_links(state, qr_code=False)
    for module in state.modules:
        for change in module.for_clients:
            console.print(f"for clients: {change}")
    for problem in (*state.problems, *state.describe_resources("Stalled")):
        console.print(labeled("problem", "red", problem))
    pending = [*state.describe_resources("Waiting"), *state.describe_resources("Progressing")]
    for note in (*state.notes, *pending, *state.describe_unregistered(), *state.describe_warnings()):
        console.print(labeled("note", "yellow", note))
    if state.undeclared_modules:
        console.print(labeled("note", "yellow", describe_undeclared(state.undeclared_modules)))


def _print_backup(state: WorldState) -> None:
    problem = state.storage.bucket_problem
    if problem == NO_KEYS:
        console.print(labeled("backup", "red", "the bucket has no keys, so it cannot restore the world"))
    elif (bucket_height := state.storage.bucket_height) and BACKUP_DAMAGED not in problem:
        recovery_point_ms = state.storage.recovery_point_ms
        suffix = f" (recovery point {format_duration(recovery_point_ms)})" if recovery_point_ms else ""
        color = "yellow" if problem else "green"
        console.print(labeled("backup", color, f"the bucket has all blocks up to {bucket_height}{suffix}"))
    if blocks := state.storage.bucket_needed_blocks:
        progress = describe_backfill(blocks, state.storage.bucket_needed_ms)
        console.print(labeled("history", "yellow", f"the bucket is still needed: {progress}"))


def describe_backfill(blocks: int, time_ms: int) -> str:
    """Describe how many old blocks are left to fetch, and the estimated time unless that is 0."""
    estimate = f", about {format_duration(time_ms)}" if time_ms else ""
    return f"{blocks} block{'' if blocks == 1 else 's'} left to fetch{estimate}"


def _print_engines(state: WorldState) -> None:
    """Print a line for each engine with the validators that use it, unless none has reported its engine."""
    validators: dict[str, list[str]] = {}
    for node in state.nodes:
        if node.kind == "validator":
            validators.setdefault(node.engine, []).append(node.node_id)
    if not any(validators):
        return
    for engine, names in validators.items():
        console.print(labeled("engine", "bold", f"{engine or 'not reported'}: {', '.join(names)}"))


def _agent_key_rows(state: WorldState) -> list[tuple[object, ...]]:
    return [
        (
            listing([key.name for key in keys], limit=1),
            listing([key.agent_id for key in keys], limit=1),
            Text(keys[0].phase, style=_STYLES.get(keys[0].phase, "")),
            keys[0].reason,
            max(key.since_height for key in keys) or None,
        )
        for keys in group_alike(state.agent_keys, lambda key: (key.phase, key.reason))
    ]


def _describe_certificate(certificate: Mapping[str, str]) -> list[tuple[str, str]]:
    validity = f"valid until {certificate['notAfter']}" if "notAfter" in certificate else "no usable certificate"
    if "secretName" in certificate:
        return [("TLS", f"Secret {certificate['secretName']}, {validity}")]
    place = certificate.get("caFile") or f"ConfigMap {certificate['caConfigMapName']}"
    return [("TLS", f"generated, {validity}"), ("CA", place)]


def print_access(state: WorldState) -> None:
    """Print the certificate and the tokens of a world. A token is shown as the place that holds it."""
    access = state.access
    if not access:
        return
    certificate = access.get("certificate")
    pairs = [("TLS", "off")] if certificate is None else _describe_certificate(certificate)
    pairs += [("anonymous", access.get("anonymous", "-")), ("peers", access["peers"])]
    if "players" in access:
        issuer = ", ".join(access["players"].get("issuers", ())) or access["players"].get("issuer")
        pairs.append(("players", f"tickets, and tokens of {issuer}" if issuer else "tickets"))
    for token in access.get("tokens", ()):
        parts = [token["role"], token.get("file") or f"Secret {token['secretName']}"]
        if not token["accepted"]:
            parts.append("not accepted")
        if "previousExpiryTime" in token:
            parts.append(f"previous value accepted until {token['previousExpiryTime']}")
        pairs.append((f"token {token['name']}", ", ".join(parts)))
    print_pairs("Access", pairs)


def web_link(state: WorldState) -> str:
    """Return the link to the web UI of a local world, with its default token if it has one, or "" without a web UI."""
    if not state.data or not state.gateway:
        return ""
    world_dir = Path(state.data)
    if (world_dir / SETTINGS_FILE).exists() and not read_settings(world_dir / SETTINGS_FILE).gateway.page:
        return ""
    token = read_default_token(world_dir)
    return f"{state.gateway}/#token={token}" if token else state.gateway


def ticket_command(state: WorldState) -> str:
    """Return the command that prints tickets for a world."""
    return f"agentworld share {world_arguments(Path(state.data))} --player ada,bob"


def print_links(state: WorldState, *, qr_code: bool = True) -> None:
    """Print the share links of a world, if any. With ``qr_code``, add a QR code of the link to play and usage hints.

    If the rules have secrets, the link to play is the one with the role Player. In a world with tickets, that link
    works only together with a ticket, so it is left out unless the tokens of an issuer work too.
    """
    links, has_secrets, has_tickets = state.shared, state.may_have_secrets, state.has_tickets
    if not links:
        return
    if has_tickets:
        if state.access["players"].keys() & {"issuer", "issuers"}:
            links = {**links, "account": links["player"]}
        links = {**links, "player": f"name the players: {ticket_command(state)}"}
        names = {
            "account": "to play with an issuer's token",
            "player": "to play",
            **({"look_all": "shows all secrets"} if has_secrets else {"look": "to watch"}),
            "play_all": "shows all, can take any free ID",
        }
    elif has_secrets:
        names = {"player": "to play", "look_all": "shows all secrets", "play_all": "shows all secrets, can act"}
    else:
        names = {"play": "to play", "player": "own view", "look": "to watch"}
    names |= {"fingerprint": "SHA-256", "to": "proxy to"}
    print_pairs("Invite others", [(label, links[name]) for name, label in names.items() if name in links])
    if qr_code and not has_tickets:
        console.print("Scan to play:")
        print_qr_code(links["player" if has_secrets else "play"])
    if qr_code and "fingerprint" in links:
        print_certificate_note(links, "shown above")


def print_qr_code(link: str) -> None:
    """Print a link as a QR code."""
    import segno

    rows = [*segno.make_qr(link, error="L").matrix_iter(border=4)]
    for upper, lower in zip(rows[1::2], rows[2::2], strict=True):
        # Each character covers two rows of the code. We draw the light cells, so that the code also scans on a dark
        # background without colors.
        line = "".join("█▀▄ "[2 * above + below] for above, below in zip(upper, lower, strict=True))
        console.print(line, style="bright_white on black", no_wrap=True, crop=False, overflow="ignore")


def print_certificate_note(links: Mapping[str, str], fingerprint: str) -> None:
    """Explain the self-signed certificate and the address of share links. ``fingerprint`` ends the sentence."""
    console.print(
        "Browsers show a one-time warning because the certificate is self-signed."
        f" Its SHA-256 fingerprint is {fingerprint}."
    )
    _print_addresses(urlsplit(links["play"]).hostname)


def _print_addresses(host: str | None) -> None:
    """Print the network interface that the links use, and the commands that share the world on the other interfaces."""
    all_interfaces = interfaces.list_interfaces()
    for interface in all_interfaces:
        if interface.address == host:
            console.print(f"The links use {host}, the address of {interface}.")
    if others := [interface for interface in all_interfaces if interface.address != host]:
        console.print("If your guests are on another network that this machine is connected to, run:")
        for interface in others:
            console.print(f"  agentworld share --at {interface.address}  # {interface}")


def observe_command(state: WorldState) -> str:
    """Return the ``agentworld observe`` command line for a world, or an empty string if it would not work.

    That is the case while no node has an address or the world stops, and if it admits only its own nodes.
    """
    is_closed = state.access.get("peers") == "Members"
    if state.phase == STOPPING_PHASE or (is_closed and not _lists_peers(Path(state.data))):
        return ""
    file = Path(state.data) / PEERS_FILE
    peers = read_peers(file, own="") if file.exists() else ()
    answering = [node.node_id for node in state.nodes if node.phase in RESPONSIVE_PHASES]
    peer = min(peers, key=lambda peer: peer.node_id not in answering, default=None)
    world_options = ("--world", state.world_id, "--genesis-hash", state.genesis_hash)
    if peer is None:
        return ""
    identity = ("--identity-file", "observer.pem") if is_closed else ()
    return shlex.join(["agentworld", "observe", *world_options, "--peer", peer.addresses[0], *identity])


def _lists_peers(world_dir: Path) -> bool:
    policy = read_policy(world_dir)
    return policy is not None and bool(policy.allowed_peers)


def key_rows(state: WorldState) -> list[tuple[object, ...]]:
    """Return a table row for each generation of each of the world's keys.

    The columns are name, owner, generation, key ID, state, and the reason why a key rotation is waiting, if it is.
    """
    return [
        (
            key.name,
            key.validator or "governance",
            generation["generation"],
            generation["key_id"],
            generation["state"],
            key.waits_for if generation is key.generations[-1] else "",
        )
        for key in state.keys
        for generation in key.generations
    ]


def _with_timestamp(line: str) -> str:
    return f"{local_time(time.time())} {line}"
