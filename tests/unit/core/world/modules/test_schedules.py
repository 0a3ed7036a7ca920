"""Random schedules with modules and governance are deterministic, and their events rebuild the state."""

import os
import subprocess
import sys
from collections import Counter
from pathlib import Path

from agentworld_core.world.modules.apply import MODULE_EVENTS
from tests.unit.core.world.modules.schedules import digest_of

ROOT = Path(__file__).parents[5]
SEEDS = 18
RARE = {"artifact.discarded", "artifact.removed", "capability.revoked", "proposal.rejected", "module.upgraded"}


def _run_in_subprocess(seeds: int, **environment: str) -> str:
    """Return the digests that a subprocess with this environment prints for the same seeds."""
    path = os.pathsep.join([str(ROOT / "node"), str(ROOT)])
    return subprocess.run(
        [sys.executable, "-m", "tests.unit.core.world.modules.schedules", "0", str(seeds)],
        cwd=ROOT,
        env={**os.environ, "PYTHONPATH": path, **environment},
        capture_output=True,
        check=True,
        text=True,
        timeout=120,
    ).stdout


def test_schedules_give_the_same_digests_with_another_hash_seed_time_zone_and_locale():
    found: Counter[str] = Counter()
    mine = ""
    for seed in range(SEEDS):
        digest, kinds = digest_of(seed)
        found += kinds
        mine += f"{seed} {digest}\n"
    assert set(MODULE_EVENTS) - set(found) == RARE
    assert mine == _run_in_subprocess(SEEDS, PYTHONHASHSEED="7", TZ="Asia/Tokyo", LC_ALL="tr_TR.UTF-8")
