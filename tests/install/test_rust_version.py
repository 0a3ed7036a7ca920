"""The oldest Rust that the manual names is new enough for every locked crate. Clippy checks our own code against it."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import tomllib

import pytest

from tests.readme import ROOT

MANIFEST = ROOT / "native/Cargo.toml"
OLDEST_RUST = tomllib.loads(MANIFEST.read_text(encoding="utf-8"))["package"]["rust-version"]


def parse_version(text: str) -> tuple[int, ...]:
    return tuple(map(int, f"{text}.0".split(".")[:3]))


def test_the_manual_names_the_rust_version_of_the_crate() -> None:
    pages = [*ROOT.glob("docs/**/*.md"), ROOT / "native/README.md", ROOT / "tests/prerequisites.py"]
    named = {found for page in pages for found in re.findall(r"Rust\s(\d+\.\d+)", page.read_text(encoding="utf-8"))}
    assert named == {OLDEST_RUST}


@pytest.mark.skipif(shutil.which("cargo") is None, reason="cargo is not on the PATH; install Rust")
def test_no_locked_crate_needs_a_newer_rust() -> None:
    command = ["cargo", "metadata", "--locked", "--format-version=1", f"--manifest-path={MANIFEST}"]
    crates = json.loads(subprocess.check_output(command, timeout=300))["packages"]
    needs = {crate["name"]: crate["rust_version"] for crate in crates if crate["rust_version"]}
    assert len(needs) > 1
    assert {name: need for name, need in needs.items() if parse_version(need) > parse_version(OLDEST_RUST)} == {}
