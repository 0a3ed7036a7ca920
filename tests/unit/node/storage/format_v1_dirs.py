"""Data folders of format 1, as releases have written them; ``tests/compat`` has them and says how they were made."""

from __future__ import annotations

from pathlib import Path

from tests.archives import extract

COMPAT = Path(__file__).parents[3] / "compat"


def unpack(folder: Path) -> dict[str, Path]:
    """Unpacks all of them into a new folder; returns each by name, ``release`` is that of a release's own world."""
    for name in ("former.tar.xz", "release-1/world.tar.xz"):
        extract(COMPAT / name, folder)
    release = folder / "world" / "nodes" / "relic-0" / "data"
    return {"release": release, **{name: folder / name for name in ("whole", "behind", "pruned")}}
