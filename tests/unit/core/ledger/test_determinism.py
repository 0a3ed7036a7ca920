"""Tests that separate processes produce identical blocks and blobs."""

import os
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[4]

PROGRAM = """
from agentworld_core.codec import encode
from agentworld_core.hashing import content_id
from tests.unit.core.ledger.chains import Chain
from tests.unit.core.world.agents import action, register

chain = Chain()
names = ["ada", "bob", "eve", "joe"]
chain.commit(*[register(name, at=(number, -number)) for number, name in enumerate(names)])
for nonce in range(1, 7):
    chain.commit(
        *[action(name, "object.create", {"object_id": f"{name}-{nonce}", "data": {"z": nonce, "a": name}}, nonce)
          for name in names],
        *[action(name, "message.send", {"to": names[nonce % 4], "body": [nonce]}, 100 + nonce) for name in names],
        action("ada", "dragon.summon", {}, 50 + nonce),
    )
for bundle in chain.bundles:
    print(bundle.block.height, content_id(encode(bundle)), bundle.block.state_root)
for name in sorted(chain.blobs):
    print(name)
"""


def _run(seed: str) -> str:
    path = ":".join([str(ROOT / folder) for folder in ("node", "")])
    environment = {**os.environ, "PYTHONHASHSEED": seed, "PYTHONPATH": path}
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM], env=environment, cwd=ROOT, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_blocks_and_blobs_do_not_depend_on_the_hash_seed():
    one, other = _run("1"), _run("2")
    assert len(one.splitlines()) > 20
    assert one == other
