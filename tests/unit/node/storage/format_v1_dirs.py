"""Format 1 data directories that earlier releases wrote.

``tests/compat`` has the archives and describes their origin.
"""

from __future__ import annotations

from pathlib import Path

from tests.archives import extract

COMPAT = Path(__file__).parents[3] / "compat"


def unpack(folder: Path) -> dict[str, Path]:
    """Extract all archives into ``folder``, and return the data directories by name.

    The entry ``release`` is the data directory of the world that was archived with release 1.
    """
    for name in ("former.tar.xz", "release-1/world.tar.xz"):
        extract(COMPAT / name, folder)
    release = folder / "world" / "nodes" / "relic-0" / "data"
    return {"release": release, **{name: folder / name for name in ("whole", "behind", "pruned")}}
