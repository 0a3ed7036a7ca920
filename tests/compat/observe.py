"""What the commands of a release answer: their exit codes and the fields of their JSON, as a program sees them.

``python observe.py AGENTWORLD KEYS ARCHIVE STOPPED`` prints that for the world of AGENTWORLD_GATEWAY: KEYS is the
folder with ``ada.pem``, ARCHIVE an export of the world, and STOPPED a copy of its data folder that no node uses.
"""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
import tempfile
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

COMMANDS = """
version
submit --key {keys}/ada.pem --agent ada agent.move {{"to":[7,7]}}
submit -k {keys}/ada.pem -a ada --file {work}/actions.jsonl
submit --key {keys}/ada.pem --agent ada object.update {{"object_id":"none","data":1}}
submit --key {keys}/none.pem --agent ada agent.move {{"to":[1,1]}}
submit --key {keys}/ada.pem
head
status
follow --from 3 --count 1
verify --from 5 --to 9
verify --replay --genesis-hash {genesis}
verify --genesis-hash {other}
verify {archive} --replay
verify {work}/none
diff 1 8 --all
export {work}/world.tar --height 5 --source {archive}
import {archive} --data {work}/imported
compare {archive}
inspect block 5
inspect agent ada
inspect object lamp --height 6
inspect object none
inspect state world
inspect snapshot 8
consensus status
keys generate {work}/new.pem
keys show {keys}/ada.pem
keys list
evidence list
effect list
module list
proposal list
store check --data {stopped}
store pins list --data {stopped}
store gc --data {stopped} --dry-run
head --gateway {closed}
nonsense
"""


ROUTES = """
/v1/head
/v1/genesis
/v1/blocks/5
/v1/blocks/99999
/v1/directories/2
/v1/revocations
/v1/state?prefix=agent/
/v1/state/agent/ada?proof=1
/v1/evidence
/v1/status
/v1/consensus
/v1/writer
/openapi.json
/livez
/readyz
/metrics
"""

Ended = tuple[int, str, str]
"""Exit code, standard output and standard error of a command."""


def observe(run: Callable[[list[str]], Ended], *, keys: Path, archive: Path, stopped: Path) -> Iterator[dict[str, Any]]:
    """Yields what programs rely on of every command; ``stopped`` is the data folder of a node that does not run."""
    with tempfile.TemporaryDirectory() as folder, socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))  # and never listens, so that nobody answers there
        work = Path(folder)
        (work / "actions.jsonl").write_text('{"kind": "agent.move", "payload": {"to": [8, 8]}}\n')
        genesis = _json(run(["verify", "--to", "0", "-o", "json"]))["genesis_hash"]
        closed = f"http://127.0.0.1:{silent.getsockname()[1]}"
        places = {
            "keys": keys,
            "archive": archive,
            "stopped": stopped,
            "work": work,
            "closed": closed,
            "genesis": genesis,
            "other": "0" * 64,
        }
        for line in COMMANDS.split("\n")[1:-1]:
            words = [word.format(**places) for word in line.split()]
            ended = run([*words, "-o", "json"])
            yield {"command": line, "exit": ended[0], "fields": sorted(fields_of(_json(ended)))}


def observe_routes(gateway: str) -> Iterator[dict[str, Any]]:
    """Yields the same of what a node answers over HTTP: status and fields, of the metrics their names."""
    for route in ROUTES.split("\n")[1:-1]:
        try:
            with urllib.request.urlopen(gateway + route, timeout=30) as answer:
                status, text = answer.status, answer.read().decode()
        except urllib.error.HTTPError as error:
            with error:
                status, text = error.code, error.read().decode()
        if route == "/metrics":
            fields = {line.split()[2] for line in text.splitlines() if line.startswith("# TYPE ")}
        elif route == "/openapi.json":
            fields = {f"{path} {method}" for path, item in json.loads(text)["paths"].items() for method in item}
        else:
            fields = fields_of(_json((0, text, "")))
        yield {"command": f"GET {route}", "exit": status, "fields": sorted(fields)}


def _json(ended: Ended) -> Any:
    """Returns the document on the last line of what a program reads, None for plain words."""
    lines = (ended[1] or ended[2]).strip().splitlines()
    try:
        return json.loads(lines[-1]) if lines else None
    except ValueError:
        return None


def fields_of(value: Any, path: str = "") -> set[str]:
    """Returns the paths of all fields in a document; those of lists are taken together."""
    if isinstance(value, dict):
        return {path, *(name for key, item in value.items() for name in fields_of(item, f"{path}.{key}"))} - {""}
    if isinstance(value, list):
        return {path, *(name for item in value for name in fields_of(item, f"{path}[]"))} - {""}
    return {path} - {""}


if __name__ == "__main__":
    _, agentworld, world, archive, stopped = sys.argv

    def run(words: list[str]) -> Ended:
        ended = subprocess.run([agentworld, *words], capture_output=True, text=True, check=False)
        return ended.returncode, ended.stdout, ended.stderr

    found = [
        *observe(run, keys=Path(world), archive=Path(archive), stopped=Path(stopped)),
        *observe_routes(os.environ["AGENTWORLD_GATEWAY"]),
    ]
    print("[\n" + ",\n".join(json.dumps(item) for item in found) + "\n]")
