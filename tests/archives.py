"""Extraction of the tar archives that are part of this repository."""

from __future__ import annotations

import io
import tarfile
from pathlib import Path


def extract(archive: Path | bytes, directory: Path) -> None:
    """Extract a trusted archive, given as a path or as its content."""
    content = archive if isinstance(archive, bytes) else archive.read_bytes()
    with tarfile.open(fileobj=io.BytesIO(content)) as opened:
        opened.extractall(directory, filter="data")
