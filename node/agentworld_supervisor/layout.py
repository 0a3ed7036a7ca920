"""The names of all files that the product writes to a world directory, as regular expressions.

``agentworld reset`` deletes exactly these, so a new kind of file must be added here.
"""

from __future__ import annotations

import json
import re
from pathlib import Path

from agentworld_client.access.own_worlds import CA_FILE
from agentworld_client.access.projects import read_json_object
from agentworld_core.ids import HASH_PATTERN, ID_PATTERN, KEY_ID_PATTERN
from agentworld_node.storage import format_v1
from agentworld_util.own_files import list_own

KEY_FILE = r"g[0-9]+\.pem"
REVOCATION_FILE = rf"{KEY_ID_PATTERN}\.cbor"
DRAFT_FILE = rf"(genesis|(directory-[0-9]+|revocation-{KEY_ID_PATTERN})(-[0-9a-f]{{8}})?)\.cbor"
BUILD_FILE = rf"{HASH_PATTERN}\.build"
RESTORE_SECRET = "agentworld-restore"  # noqa: S105 - a name
"""The Secret with which the nodes read the bucket of a restore."""


def written(names: str) -> str:
    """Extend a pattern for file names to their temporary files, and to the names under which damaged ones are kept."""
    return rf"(({names})(\.unusable)?|\.({names})\.[0-9a-f]{{8}})"


DATA_FILES = (
    r"((world|votes|alerts)\.sqlite(\.(new|rescued|checked))?|audit\.jsonl(\.new)?|pool\.(cbor|new))"
    r"(\.(damaged|newer)-[0-9]+)?(-wal|-shm|-journal)?"
    rf"|vetoes\.(txt|new)|{written('instance[.]json')}"
    rf"|resume-voting|spare-space|log/lock|states/([0-9]+|new)|native-modules/.*\.native|{format_v1.OWN_FILES}"
)
"""The paths in a node's data directory."""
DEPLOYMENT_FILES = written(rf"record\.json|{BUILD_FILE}") + "|download/" + written(rf"{ID_PATTERN}\.(wasm|json)")
"""The paths in the directory of one WorldModule."""
GENERATED_TOKENS_FILE, AUTHORITY_FILE = "access/tokens.json", "access/ca-key.json"
POLICY_FILES = r"(access|tokens|revocations|ca-key)\.json|(internal|ticket)-key"
ACCESS_FILES = "access/" + written(rf"{POLICY_FILES}|ca\.crt") + "|tokens/" + written(ID_PATTERN)

TOP_LEVEL_NAMES = "|".join(
    [
        "access|deployments|keys|nodes|revocations|secrets|tokens|unsigned",
        written(r"(genesis|directory|next-directory|renewal)\.cbor|invitation|share\.(json|private|([0-9.]+\.)?pem)"),
        written(r"(supervisor|lease|reconcile|peers|settings|gateway|time|instance|confirmations|problems)\.json"),
        r"supervisor\.(log|out)(\.1)?|(lease|reconcile)\.json\.[0-9]{12}|\.(world\.json|links)\..+",
    ]
)
WORLD_FILES = "|".join(
    [
        TOP_LEVEL_NAMES,
        ACCESS_FILES,
        rf"deployments/({ID_PATTERN}/({DEPLOYMENT_FILES})|{written('(dev-origins|agent-keys|limits)[.]json')})",
        "deployments/" + written(f"dev-migrations[.]{ID_PATTERN}[.]json"),
        f"keys/{ID_PATTERN}/" + written(rf"{KEY_FILE}|ring\.json|{ID_PATTERN}\.copy"),
        f"nodes/{ID_PATTERN}/" + written(r"config\.json|internal\.json|identity\.pem|pid|log|log\.1"),
        f"nodes/{ID_PATTERN}/keys/" + written(f"{KEY_FILE}|active"),
        f"nodes/{ID_PATTERN}/data/({DATA_FILES})",
        "secrets/" + written(f"{RESTORE_SECRET}_(accessKeyId|secretAccessKey)"),
        "revocations/" + written(REVOCATION_FILE),
        "unsigned/" + written(DRAFT_FILE),
    ]
)
"""The paths in a world directory, except for its manifests and the entries of Secrets, whose names the user chooses."""

_NAME_RECORDS = {"nodes": ("config.json", "node_id"), "keys": ("ring.json", "name")}
"""The file and the field in which the directory of a node or a key records its name."""


def node_dirs(world_dir: Path) -> list[Path]:
    """Return the directories of a world's nodes, without copies such as ``aurora-0.bak`` or ``aurora-0-old``."""
    return [path for path in list_own(world_dir / "nodes", ID_PATTERN) if path.is_dir() and not _is_copy(path)]


def key_dirs(world_dir: Path) -> list[Path]:
    """Return the directories of a world's keys, without copies."""
    return [path for path in list_own(world_dir / "keys", ID_PATTERN) if path.is_dir() and not _is_copy(path)]


def own_files(world_dir: Path) -> str:
    """Return ``WORLD_FILES`` without the user's copies of directories, and the user's own tokens and CA."""
    folders = [path for parent in _NAME_RECORDS for path in list_own(world_dir / parent, ID_PATTERN)]
    foreign = [re.escape(f"{path.parent.name}/{path.name}/") for path in folders if _is_copy(path)]
    generated = read_json_object(world_dir / GENERATED_TOKENS_FILE)
    tokens = list_own(world_dir / "tokens", ID_PATTERN)
    foreign += [f"tokens/{re.escape(path.name)}$" for path in tokens if path.name not in generated]
    if not (world_dir / AUTHORITY_FILE).exists():
        foreign.append(f"{re.escape(CA_FILE)}$")
    return "".join(f"(?!{pattern})" for pattern in foreign) + f"({WORLD_FILES})"


def _is_copy(folder: Path) -> bool:
    """Return whether the directory of a node or a key was written under another name."""
    file, field = _NAME_RECORDS[folder.parent.name]
    try:
        return bool(json.loads((folder / file).read_bytes())[field] != folder.name)
    except OSError, ValueError, KeyError, TypeError:  # the record is missing, damaged or from an earlier release
        return False


def data_dirs(world_dir: Path) -> list[Path]:
    """Return the data directories that a world's nodes have."""
    return [path / "data" for path in node_dirs(world_dir) if (path / "data").is_dir()]
