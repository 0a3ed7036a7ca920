"""Options and arguments that several commands share.

Each is a type annotation from which typer builds the option. Every command imports this module, so it must stay cheap
to import.
"""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from agentworld_core.ids import check_hash, is_hash
from agentworld_node.cli.formats import Output
from agentworld_node.cli.local_worlds import DATA_VARIABLE

DEFAULT_GATEWAY = "http://127.0.0.1:8080"
NODE_DATA = ("--node-data", "--data")
"""The option names for a node's data directory. In other commands, ``--data`` means the directory of a whole world."""


def parse_hash(text: str, *, field: str) -> str:
    """Validate a hash that the user typed or pasted, and return it trimmed and in lowercase. Raises InvalidField."""
    return check_hash(text.strip().lower(), field=field)


# Options for reaching a node, for the output, and for selecting an agent or a local world.
Gateway = Annotated[
    str,
    typer.Option(
        "--gateway",
        "-g",
        envvar="AGENTWORLD_GATEWAY",
        metavar="URL",
        help="Address of a gateway, or of several, with commas between.",
    ),
]
Node = Annotated[
    str | None, typer.Option("--node", help="A node by its id, in a world that runs on this machine; else --gateway.")
]
OutputOption = Annotated[
    Output, typer.Option("--output", "-o", metavar="table|json", show_default=False, help="For people, or programs.")
]
AgentOption = Annotated[
    str | None,
    typer.Option("--agent", "-a", help="The agent that acts; default: one named after the key. Registered when new."),
]
Data = Annotated[
    Path | None,
    typer.Option(
        "--data",
        "-d",
        metavar="FOLDER",
        envvar=DATA_VARIABLE,
        help="The folder of the world; default: ~/.local/share/agentworld/WORLD.",
    ),
]

KEY_OPTIONAL_HELP = "Not needed for a world that runs on this machine."

Settings = Annotated[
    list[str] | None,
    typer.Option(
        "--set", metavar="NAME=VALUE", help="A parameter of rules in Python, such as TAX=20. May be repeated."
    ),
]

# Options of the commands that read and verify a world.
SourceArgument = Annotated[
    str | None,
    typer.Argument(metavar="SOURCE", help="An address, a data folder or an archive; default: the node of --gateway."),
]
SourceOption = Annotated[
    str | None,
    typer.Option("--source", "-s", help="A data folder or an archive to read instead of the node of --gateway."),
]


def _parse_genesis_hash(text: str | None) -> str | None:
    if text is None:
        return None
    if not is_hash(text := text.strip().lower()):
        raise typer.BadParameter("must be a content id: 64 hex digits")
    return text


GenesisHash = Annotated[
    str | None,
    typer.Option(
        "--genesis-hash",
        "--genesis",
        metavar="HASH",
        callback=_parse_genesis_hash,
        help="Hash of the genesis you trust; without it the one there.",
    ),
]


Region = Annotated[str, typer.Option("--region", help="Region of the bucket, where its URL does not say it.")]


GatewaysOption = Annotated[
    list[str],
    typer.Option(
        "--gateway",
        "-g",
        envvar="AGENTWORLD_GATEWAY",
        metavar="URL",
        help="Address of a gateway, or of several, with commas between: when one is gone, the next is followed.",
    ),
]
Share = Annotated[bool, typer.Option("--share", help="Invite others of this network, as `agentworld share` does.")]

# Options of the commands that start a local world.
MANIFEST_FILES = typer.Option(
    "--file",
    "--filename",
    "-f",
    metavar="FILE",
    help="A manifest, a folder of them, or - for standard input; may be repeated.",
)
Port = Annotated[
    int | None,
    typer.Option(
        "--port", "-p", min=0, max=65535,
        help="Port of the gateway; 0: any free one. Default: as before; at first the World's service port, 8080.",
    ),
]  # fmt: skip
Detach = Annotated[bool, typer.Option("--detach", help="Run in the background; `agentworld down` ends it.")]
# Options for shared worlds.
Threshold = Annotated[
    int | None, typer.Option("--threshold", min=1, help="How many parties must sign; default: more than half.")
]
CardArgument = typer.Argument(metavar="CARD", help="The file of a card, or its text.")

Addresses = Annotated[
    list[str] | None,
    typer.Option(
        "--address",
        metavar="HOST:PORT",
        help="Where the others reach your validator, which listens on this port; once for each validator.",
    ),
]

# Options of ``agentworld restore`` and ``kubectl agentworld restore``.
Bucket = Annotated[
    str | None,
    typer.Argument(
        metavar="BUCKET",
        help="https://HOST/BUCKET/PREFIX/WORLD, or s3://BUCKET/PREFIX/WORLD; default: that of the World in -f.",
    ),
]
RestoreFiles = Annotated[
    list[Path] | None,
    typer.Option(
        "--file",
        "-f",
        metavar="FILE",
        help="The Secret with the key of the bucket, and manifests to use in place of those in the bucket.",
    ),
]
Identity = Annotated[
    Path | None,
    typer.Option("--identity", "-i", metavar="FILE", help="The file of age that opens the keys in the bucket."),
]
RestoreHeight = Annotated[
    int | None, typer.Option("--height", min=1, help="Go back to this block; later ones are left out for good.")
]
KeysDir = Annotated[
    Path | None,
    typer.Option("--keys", metavar="FOLDER", help="The folder `keys` of a copy, where the bucket has no keys."),
]
NewKeys = Annotated[
    bool,
    typer.Option(
        "--new-keys",
        help="Give the validators new keys, where the old ones are lost for good. Holders of governance keys sign.",
    ),
]

# Options that name a signing key.
GovernanceKey = Annotated[
    Path | None, typer.Option("--key", "-k", metavar="FILE", help=f"A governance key file. {KEY_OPTIONAL_HELP}")
]

NodeKey = Annotated[
    Path | None,
    typer.Option(
        "--key", "-k", help="A signing key of the node; not needed on its own machine, nor in its pod.", metavar="FILE"
    ),
]
