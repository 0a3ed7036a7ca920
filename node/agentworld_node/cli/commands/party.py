"""Commands ``card``, ``found``, ``invite`` and ``join``: a world that several parties run together."""

from __future__ import annotations

import asyncio
import dataclasses
import socket
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated, Any, cast

import typer
import yaml

from agentworld_client import clock_skew
from agentworld_client.gateway import GatewayClient
from agentworld_client.util.clock import unix_ms
from agentworld_client.util.files import write_whole
from agentworld_client.util.os_errors import system_refused
from agentworld_control.party import build_card, build_invitation
from agentworld_core.codec import encode
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField, TooLarge
from agentworld_core.ids import check_id, id_like
from agentworld_core.ledger.early_votes import EarlyVotes
from agentworld_core.ledger.genesis import genesis_hash
from agentworld_core.manifests.resources import GROUP, World
from agentworld_core.membership.addresses import check_address, is_loopback
from agentworld_core.membership.directory import governance_of, is_shared
from agentworld_core.membership.drafts import Draft, bare, read_draft, same_document
from agentworld_core.membership.parties import address_of, address_scope_warnings, governance_keys, parties, risks
from agentworld_core.membership.party_cards import Card, Invitation, read_invitation
from agentworld_core.messages import Genesis
from agentworld_core.planning.genesis import check_shared, shared_genesis
from agentworld_core.planning.topology import Topology
from agentworld_core.terminal import printable
from agentworld_node.cli.app import DEFAULT_GATEWAY, FAILED, Answer, Data, Gateway, OutputOption, app, command
from agentworld_node.cli.commands.governance import CardArgument, Threshold, given_card, prepared
from agentworld_node.cli.commands.up import Detach, Port, up
from agentworld_node.cli.local_worlds import default_base, local_worlds, remember, words_for
from agentworld_node.cli.output import Output, console, errors, print_rows
from agentworld_node.cli.registry import print_line
from agentworld_node.cli.signing_prompt import describe_genesis_content
from agentworld_node.supervisor.desired import DesiredState, declare
from agentworld_node.supervisor.genesis_replacement import set_aside_genesis_data
from agentworld_node.supervisor.lockfile import Lock
from agentworld_node.supervisor.manifests import first_modules, parse_documents, read_manifests
from agentworld_node.supervisor.shared_genesis import MAX_DRAFT_BYTES, meeting
from agentworld_node.supervisor.world_dir import EDITABLE, WorldFolder, write_file

Addresses = Annotated[
    list[str] | None,
    typer.Option(
        "--address",
        metavar="HOST:PORT",
        help="Where the others reach your validator, which listens on this port; once for each validator.",
    ),
]

ReplaceGenesis = Annotated[
    bool,
    typer.Option(
        "--replace-genesis",
        help="Repair GenesisMismatch: switch a stopped party without blocks to the invitation's copy of its genesis.",
    ),
]


@dataclass(frozen=True)
class Party:
    """The folder of a party on this machine, and its manifests."""

    home: WorldFolder
    declared: DesiredState

    @property
    def topology(self) -> Topology:
        """The plan of its nodes."""
        return self.declared.topology()

    def card(self) -> Card:
        """Returns its card; InvalidField when a key is gone."""
        identities = {node.name: self.home.identity(node.node_id) for node in self.topology.members}
        card = build_card(self.home, self.topology, identities)
        if card is None:
            raise InvalidField("lacks a key", field=str(self.home.folder), remedy="`agentworld status` says which")
        return card

    def begin(self, genesis: Genesis, peers: Sequence[str]) -> None:
        """Makes the folder that of a world; its manifests name the genesis before it is there."""
        self.pin(genesis, peers)
        self.home.save_genesis(genesis)
        self.home.save_unsigned({}, before=self.home.unsigned())

    def pin(self, genesis: Genesis, peers: Sequence[str]) -> None:
        """Verify the genesis, and write its hash and the peers into the party's manifests."""
        pinned = genesis_hash(genesis)
        check_shared(genesis, world_id=genesis.world_id, pinned=pinned)
        join = {"genesisHash": pinned, "peers": list(dict.fromkeys(peers))}
        manifests = _edited(self.declared.manifests(), {"worldId": genesis.world_id}, join)
        self.home.save_manifests(manifests)
        write_file(self.home.folder / EDITABLE, yaml.safe_dump_all(manifests, sort_keys=False).encode())


@command(app)
def card(
    name: Annotated[str | None, typer.Argument(help="The name of your party; default: that of this machine.")] = None,
    address: Addresses = None,
    data: Data = None,
) -> Answer:
    """Make the keys of a party, and write its card: who you are, signed by these keys. It is no secret.

    Send it to who founds a world with you, or to any party of a world that is to admit you. Doing it again writes the
    same card, or one with other addresses.
    """
    with _party(name, data, address or []) as party:
        return _card_answer(party.card())


@command(app)
def found(
    world: Annotated[str, typer.Argument(help="The id of the new world.")],
    cards: Annotated[list[str], CardArgument],
    *,
    threshold: Threshold = None,
    filename: Annotated[
        list[Path] | None,
        typer.Option("--file", "-f", metavar="FILE", help="The manifest of a World, for its rules, state and pace."),
    ] = None,
    data: Data = None,
    port: Port = None,
    detach: Detach = False,
    output: OutputOption = Output.table,
) -> Answer | None:
    """Found a world with the parties of these cards, yours among them, and run your part of it.

    It prints an invitation for the others, and waits until enough of them have signed the genesis by joining. Where no
    card is of this machine, it writes the genesis for `agentworld governance sign`.
    """
    given = [given_card(item) for item in cards]
    make = _genesis_maker(check_id(world, field="WORLD"), given, threshold, filename or [])
    draft = make(unix_ms())
    if not any(address_of(member) for one in given for member in one.members):
        remedy = "one at least makes it again: agentworld card --address HOST:PORT"
        raise InvalidField("none has an address, so the parties cannot reach each other", field="CARD", remedy=remedy)
    _explain(draft)
    folder = _folder_of(given, data)
    if folder is None:
        _say("No card is of this machine. If you are a party, give yours too; this genesis is for Kubernetes alone.")
        return prepared(draft, None)
    with _party(None, folder, [], new=True) as party:
        # The invitation that was sent before an interruption stays good.
        if begun := party.home.unsigned().get(draft.file_name):
            copy = read_draft(begun, file=draft.file_name)
            draft = copy if same_document(copy, make(cast("Genesis", copy.document).created_at_ms)) else draft
        genesis = cast("Genesis", draft.document)
        _is_founder(party, draft)
        invitation = build_invitation(genesis.directory, genesis_hash(bare(genesis)))
        _say(f"\nSend this to the others:\n\n  agentworld join {invitation.text()}\n")

        async def collect() -> Genesis:
            async with meeting(party.home, party.topology, invitation.peers) as met:
                return await met.collect(draft, waits=_waiting())

        party.begin(asyncio.run(collect()), invitation.peers)
    return up(data=folder, port=port, detach=detach, output=output)


@command(app)
async def invite(gateway: Gateway = DEFAULT_GATEWAY) -> Answer:
    """Print the invitation to a shared world: which one it is, and where. It is no secret, and admits nobody."""
    async with GatewayClient(gateway) as client:
        directory, status = await client.directory(), await client.status()
    if not is_shared(directory):
        remedy = "`agentworld share` lets others look and play; `agentworld found` makes a world that they run with you"
        raise InvalidField("belongs to one home", field="world", value=directory.world_id, remedy=remedy)
    invitation = build_invitation(directory, status["genesis_hash"])
    spec = {"worldId": invitation.world_id, "join": {"genesisHash": invitation.genesis_hash, "peers": invitation.peers}}

    def for_people() -> None:
        print_line(
            f"agentworld join {invitation.text()}\n\nOn Kubernetes, in a World that has the name of the party:\n"
        )
        print_line(yaml.safe_dump({"spec": spec}, sort_keys=False).rstrip())

    return Answer({"invitation": invitation.text(), **dataclasses.asdict(invitation)}, for_people)


@command(app)
def join(
    invitation: Annotated[list[str], typer.Argument(help="The word that begins with aw1.")],
    *,
    name: Annotated[
        str | None,
        typer.Option("--as", metavar="NAME", help="The name of your party; default: of your card, or of this machine."),
    ] = None,
    address: Addresses = None,
    replace_genesis: ReplaceGenesis = False,
    data: Data = None,
    port: Port = None,
    detach: Detach = False,
    output: OutputOption = Output.table,
) -> Answer | None:
    """Run your part of a shared world, and of no other than the invitation names.

    It lists the founders, and which have signed or voted. As a founder you sign its genesis. Else you follow the
    world and get a card, and your validator votes once the others have admitted that.
    """
    invited = read_invitation(" ".join(invitation), field="INVITATION")
    if replace_genesis:
        with _party(name, data, address or []) as party:
            _replace_genesis(party, invited)
        return up(data=party.home.folder, port=port, detach=detach, output=output)
    if not (name or data):
        data = _only_party(new=True, invited_to=invited.genesis_hash)
    with _party(name, data, address or [], new=True) as party:

        async def agree() -> tuple[Genesis, bool]:
            async with meeting(party.home, party.topology, invited.peers) as met:
                draft = await met.ask(invited)
                votes = await met.early_votes(cast("Genesis", draft.document)) if draft.is_final else EarlyVotes()
                _explain(draft, votes)
                for skew in await met.compare_clocks(cast("Genesis", draft.document).directory):
                    _say(f"warning: {skew}; {clock_skew.REMEDY}")
                is_founder = _is_founder(party, draft)
                if is_founder and draft.lacks() and sys.stdin.isatty() and not typer.confirm("Sign it?", err=True):
                    raise typer.Exit(FAILED)
                return await met.agree(invited, draft, waits=_waiting()), is_founder

        genesis, is_founder = asyncio.run(agree())
        party.begin(genesis, invited.peers)
        if not is_founder:
            file = _write_card(party.card())
            _say(
                f"You vote once you are admitted. Send {file} to any party, for `agentworld governance prepare admit`."
                " If you were admitted before and have restored your keys, skip this."
            )
    return up(data=party.home.folder, port=port, detach=detach, output=output)


def _replace_genesis(party: Party, invitation: Invitation) -> None:
    """Switch a party to a copy of its genesis with other signatures. The replaced files are kept."""
    home, old = party.home, party.home.genesis()
    if old is None:
        raise InvalidField("has no genesis to replace", field=str(home.folder), remedy="leave --replace-genesis out")
    if invitation.genesis_hash == genesis_hash(bare(old)):
        remedy = "ask a party that has the agreed genesis for the output of `agentworld invite`"
        raise InvalidField("is that of the founding, which fits every copy", field="INVITATION", remedy=remedy)

    async def fetch() -> Genesis:
        async with meeting(home, party.topology, invitation.peers) as met:
            return cast("Genesis", (await met.ask(invitation)).document)

    lock = Lock(home.folder)
    lock.acquire()
    try:
        new = old if invitation.genesis_hash == genesis_hash(old) else asyncio.run(fetch())
        if bare(new) != bare(old):
            remedy = "to join it as a new party, leave --replace-genesis out and choose another name with --as"
            raise InvalidField("is for another world, not for a copy of this one", field="INVITATION", remedy=remedy)
        if new != old:
            check_shared(new, world_id=old.world_id, pinned=invitation.genesis_hash)
            backup_dir = home.folder / f"replaced-genesis-{unix_ms()}"
            set_aside_genesis_data(sorted(home.folder.glob("nodes/*/data")), backup_dir)
            write_file(backup_dir / home.genesis_file.name, encode(old))
            write_file(home.genesis_file, encode(new))
            _say(f"The genesis is now {invitation.genesis_hash}. The replaced files are in {backup_dir}.")
        # If the command is interrupted before this step, `up` refuses to start, and repeating the command completes it.
        party.pin(new, invitation.peers)
    finally:
        lock.release()


# The party of this machine


@contextmanager
def _party(name: str | None, data: Path | None, addresses: list[str], *, new: bool = False) -> Iterator[Party]:
    """Yields a party, which is made where there is none; with ``new`` it must have no world yet."""
    name = name and check_id(name, field="NAME")
    for address in addresses:
        check_address(address, field="--address")
    folder = data or (default_base() / name if name else _only_party(new=new))
    home = WorldFolder(folder)
    stored, has_begun = home.manifests(), home.genesis() is not None
    name = name or _machine_name()
    manifests = stored or [_plain_world(name)]
    if stored and not _declared(stored).topology().party:
        raise InvalidField("holds a world of its own", field=str(folder), remedy="give the party another name")
    if has_begun and (new or addresses):
        remedy = f"go on with `agentworld up {words_for(folder)}`; its addresses are in {EDITABLE} there"
        raise InvalidField("is a party of a world already", field=str(folder), remedy=remedy)
    if has_begun:
        yield Party(home, _declared(stored))
        return
    if addresses or not stored:
        # The validator serves clients too: a gateway could not reach members that have no address.
        nodes = {"validators": {"replicas": len(addresses) or 1}, "gateway": {"replicas": 0}}
        manifests = _edited(manifests, nodes, {"addresses": addresses})
    party = Party(home, _declared(manifests))
    home.prepare()
    lock = Lock(home.folder)
    lock.acquire()
    try:
        home.save_manifests(manifests)
        home.make_first_keys(party.topology)
        remember(folder, "")
        yield party
    finally:
        lock.release()


def _only_party(*, new: bool, invited_to: str = "") -> Path:
    """Returns the folder of the one party that is here, else that of one which is named after this machine.

    With ``new`` those count that have no world yet; where there is none, that which has followed the same invitation.
    """
    homes = [WorldFolder(world.folder) for world in local_worlds()]
    worlds = [(home, home.genesis()) for home in homes if any("join" in _spec(item) for item in home.manifests())]
    found = [home for home, genesis in worlds if not (new and genesis)]
    found = found or [home for home, one in worlds if one and invited_to in map(genesis_hash, (one, bare(one)))][:1]
    if len(found) > 1:
        names = ", ".join(home.folder.name for home in found)
        raise InvalidField("there are several parties on this machine", field="NAME", remedy=f"name one of {names}")
    return found[0].folder if found else default_base() / _machine_name()


def _folder_of(cards: Sequence[Card], data: Path | None) -> Path | None:
    """Returns the folder of the first party here that one of the cards is of."""
    folders = [data] if data else [world.folder for world in local_worlds()]
    held = {signer.key_id: folder for folder in folders for signer in WorldFolder(folder).all_signers()}
    found = next((held[card.governance.key_id] for card in cards if card.governance.key_id in held), None)
    if found is None and data is not None:
        raise InvalidField("is the party of none of the cards", field="--data", value=data, remedy="give its card too")
    return found


def _machine_name() -> str:
    return id_like(socket.gethostname().partition(".")[0]) or "me"


def _plain_world(name: str) -> dict[str, Any]:
    return {"apiVersion": f"{GROUP}/v1alpha1", "kind": "World", "metadata": {"name": name}, "spec": {}}


def _spec(manifest: dict[str, Any]) -> dict[str, Any]:
    return dict(manifest.get("spec") or {})


def _edited(manifests: list[dict[str, Any]], spec: dict[str, Any], join: dict[str, Any]) -> list[dict[str, Any]]:
    """Returns manifests with these fields in the spec of the World, and those in its ``join``."""
    return [
        {**item, "spec": {**_spec(item), **spec, "join": {**_spec(item).get("join", {}), **join}}}
        if item["kind"] == "World"
        else item
        for item in manifests
    ]


def _declared(manifests: list[dict[str, Any]]) -> DesiredState:
    given = parse_documents(("the party", item) for item in manifests).given
    return declare(None, given, settled=False, signing_keys={})[0]


def _is_founder(party: Party, draft: Draft) -> bool:
    """True when a genesis has this party; InvalidField when one that is to be signed has its name with other keys."""
    name, own = party.topology.party, party.card().members
    listed = parties(cast("Genesis", draft.document).directory).get(name, ())
    # A founder that returns after a lost disk may have rotated its keys since the genesis. Its peer ID is the same.
    if draft.is_final and {member.peer_id for member in listed} & {member.peer_id for member in own}:
        return True
    keys = [[(one.member_id, one.peer_id, one.keys, governance_of(one)) for one in item] for item in (listed, own)]
    if listed and keys[0] != keys[1]:
        says = f"{name} is a founder with other keys than those here"
        remedy = (
            "if that is your card, give the folder in which it was made with --data; else take another name with --as"
        )
        if draft.lacks():
            raise InvalidField(says, remedy=remedy)
        _say(f"warning: {says}. If they are lost, this card is admitted with --replace")
    return keys[0] == keys[1]


# The genesis, and what people are told


def _genesis_maker(
    world_id: str, cards: Sequence[Card], threshold: int | None, files: Sequence[Path]
) -> Callable[[int], Draft]:
    """Returns what makes the genesis of a time; manifests and modules are read once."""
    reading = read_manifests(files) if files else parse_documents([("", _plain_world(world_id))])
    worlds = [item for item in reading.given if isinstance(item.resource, World)]
    if len(worlds) != 1:
        raise InvalidField("must hold one World", field="--file", value=", ".join(map(str, files)))
    modules, given = first_modules(worlds[0], reading.config_maps), cast("World", worlds[0].resource)
    world = dataclasses.replace(given, spec=dataclasses.replace(given.spec, world_id=world_id))

    def make(now_ms: int) -> Draft:
        genesis = shared_genesis(world, cards, threshold=threshold, created_at_ms=now_ms, modules=modules)
        draft = Draft(document=genesis, names={card.governance.key_id: card.party for card in cards})
        if len(draft.encode()) > MAX_DRAFT_BYTES:
            raise TooLarge(f"the genesis of a shared world has {MAX_DRAFT_BYTES} bytes at most", field="--file")
        return draft

    return make


def _explain(draft: Draft, votes: EarlyVotes | None = None) -> None:
    """Print the parties that a genesis lists, and for an invitation (with ``votes``) what each has provably done.

    Cards are public, so anybody can list a party that never agreed. Only a signature or a vote shows that it took part.
    """
    genesis = cast("Genesis", draft.document)
    directory, keys = genesis.directory, governance_keys(genesis.directory)
    _say(f"The genesis of {genesis.world_id} lists these parties; {directory.governance_threshold} of them govern it.")
    for party, members in parties(directory).items():
        where = ", ".join(address_of(member) or "no address" for member in members)
        facts = f"weight {sum(member.weight for member in members)}, governance key {keys[party]}, {where}"
        if votes is not None:
            facts += "; has signed it" if keys[party] in draft.signer_key_ids else "; has NOT signed it"
        if votes is not None and votes.blocks:
            has_voted = any(member.member_id in votes.member_ids for member in members)
            facts += ", has voted" if has_voted else f", no vote seen up to block {votes.blocks}"
        _say(printable(f"  {party}: {facts}"))
    if votes is not None:
        _say("Anybody can choose a name or list a card. Only a signature or a vote shows that a key's owner took part.")
    for label, description in describe_genesis_content(genesis):
        _say(printable(f"  {label}: {description}"))
    for risk in (*risks(directory), *address_scope_warnings(directory)):
        _say(printable(f"warning: {risk}"))


def _waiting() -> Callable[[Draft], None]:
    """Returns what says whose signatures are missing, each time that changes."""
    said: list[str] = []

    def say(draft: Draft) -> None:
        directory = cast("Genesis", draft.document).directory
        keys, threshold = governance_keys(directory), directory.governance_threshold
        lack = draft.lacks()[0]
        names = ", ".join(party for party, key_id in keys.items() if key_id in [key.key_id for key in lack.keys])
        says = f"waiting for {lack.count} more of {names} to join"
        if len(directory.signatures) >= threshold:
            says = f"enough parties have joined; waiting for the second signature of {lack.count} more of {names}"
        if says not in said:
            said.append(says)
            _say(says)

    return say


def _say(line: str) -> None:
    """Prints beside the output for programs, which is that of ``up``."""
    errors.print(line, markup=False, highlight=False, soft_wrap=True)


def _write_card(made: Card) -> Path:
    file = Path(f"{made.party}.card")
    try:
        write_whole(file, f"{made.text()}\n".encode())
    except OSError as error:
        raise system_refused(error, "the card cannot be written", path=file.absolute()) from error
    return file


def _card_answer(made: Card) -> Answer:
    file, rows = _write_card(made), [(member.member_id, address_of(member) or None) for member in made.members]

    def for_people() -> None:
        print_rows(["Validator", "Address"], rows)
        print_line(f"wrote {file}, the card of {made.party}, whose governance key is {made.governance.key_id}")
        if not all(address for _, address in rows):
            console.print("Without --address nobody can dial you: you have to reach a quorum of the others.")
        for address in [address for _, address in rows if address and is_loopback(address)]:
            print_line(f"warning: only this machine can dial {address}; parties elsewhere need another --address")
        print_line("Send it to who founds the world, or found it yourself: agentworld found WORLD CARD…")

    facts = {"party": made.party, "card": made.text(), "file": str(file), "governance_key_id": made.governance.key_id}
    return Answer(facts, for_people)
