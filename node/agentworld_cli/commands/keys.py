"""The ``agentworld keys`` commands, which generate, show and replace key files and list a world's trusted keys."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from agentworld_cli.app import Answer, command, command_group
from agentworld_cli.options import DEFAULT_GATEWAY, Gateway, OwnAgent, OwnKey
from agentworld_cli.output import print_pairs, print_rows
from agentworld_client import keys as key_files
from agentworld_core.ids import peer_id_of
from agentworld_core.signing import Ed25519Signer

keys_app = command_group("keys", "Generate key files, replace an agent's key, and list a world's keys.")


@command(keys_app)
def generate(
    file: Annotated[Path, typer.Argument(help="The file to write (PKCS#8 PEM, mode 0600).")],
    force: Annotated[bool, typer.Option("--force", help="Overwrite an existing file.")] = False,
) -> Answer:
    """Generate a new Ed25519 key.

    Examples:
        agentworld keys generate ada.pem
    """
    signer = key_files.generate()
    key_files.save(signer, file, overwrite=force)
    return _public_key_answer(signer, file)


@command(keys_app)
def show(file: Annotated[Path, typer.Argument(help="A private key file.")]) -> Answer:
    """Show the key ID and the public key of a private key file."""
    return _public_key_answer(key_files.load(file), file)


@command(keys_app)
async def rotate(agent: OwnAgent = None, key: OwnKey = None, gateway: Gateway = DEFAULT_GATEWAY) -> Answer:
    """Replace an agent's key with a new one. The agent keeps its ID and its data.

    The new key takes the place of the old one in its file, and the old key is kept beside it. It is safe to interrupt
    the command. The world needs protocol version 5.

    If the agent's key is lost, or a thief has replaced it, the command fails and prints the new public key. The world's
    administrator can assign that key with an AgentKey resource, and other commands then use it.

    Examples:
        agentworld keys rotate --agent ada
        agentworld keys rotate --agent ada --key ada.pem
    """
    from agentworld_cli.own_agent import connect_agent, default_agent_id
    from agentworld_client.gateway import GatewayClient
    from agentworld_client.identity.key_lookup import key_ring_of
    from agentworld_client.identity.key_rings import FileKeys
    from agentworld_client.player import identify_world

    async with GatewayClient(gateway) as client:
        world = await identify_world(client)
        me = await connect_agent(client, agent or default_agent_id(world), world=world, key=key)
        await me.rekey()
    ring = key_ring_of(me.agent)
    return _public_key_answer(me.agent.signer, ring.path if isinstance(ring, FileKeys) else None)


@command(keys_app, "list")
async def list_keys(gateway: Gateway = DEFAULT_GATEWAY) -> Answer:
    """List the trusted and the revoked keys in a world's latest membership directory."""
    # Importing the client takes longer than generating a key, so only the commands that need it import it.
    from agentworld_client.gateway import GatewayClient
    from agentworld_core.membership.directory import trusted_key_ids
    from agentworld_core.membership.omitted import allows_omission

    async with GatewayClient(gateway) as client:
        directory = await client.directory()
        revoked_ids = {entry.key_id for entry in directory.revoked}
        if allows_omission(directory):
            statements = (await client.revocations()).statements
            revoked_ids |= {statement.key_id for statement in statements} - trusted_key_ids(directory)
    trusted = [("governance", key) for key in directory.governance]
    trusted += [(member.member_id, key) for member in directory.members for key in member.keys]
    rows: list[tuple[object, ...]] = [(owner, key.key_id, key.generation, "trusted") for owner, key in trusted]
    rows += [(None, key_id, None, "revoked") for key_id in sorted(revoked_ids)]
    return Answer(
        [dict(zip(("owner", "key_id", "generation", "state"), row, strict=True)) for row in rows],
        lambda: print_rows(["Owner", "Key ID", "Generation", "State"], rows),
    )


def _public_key_answer(signer: Ed25519Signer, file: Path | None) -> Answer:
    summary = {
        "file": None if file is None else str(file),
        "key_id": signer.key_id,
        "public_key": signer.public_key.hex(),
        "peer_id": peer_id_of(signer.public_key),
    }
    # The peer ID matters only for nodes, so it appears only in JSON output.
    shown = [(name.replace("_", " "), summary[name]) for name in summary if name != "peer_id"]
    return Answer(summary, lambda: print_pairs("Key", shown))
