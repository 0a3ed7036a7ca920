"""Each page of the manual that a message, a description or a docstring names exists, also for past releases."""

from __future__ import annotations

import re
import subprocess

from tests.readme import ROOT

RELEASED = """
concepts/determinism concepts/performance getting-started/installation governance guides/experiments guides/fast-runs
guides/private-state guides/writing-rules kubernetes modules operations/auditing operations/backup-and-restore
operations/disaster-recovery operations/exposing-a-world operations/key-rotation operations/managing-worlds
operations/monitoring operations/multi-party-worlds operations/offline-governance-keys operations/operator
operations/scaling operations/upgrades reference/cli reference/conditions reference/consensus-protocol reference/events
reference/helm-values reference/modules reference/wire-format reference/wire-messages
"""
"""The pages that users of 0.2.0 and earlier releases are sent to. A mention in a comment needs no entry."""


def test_pages_that_past_releases_name_still_exist():
    assert [page for page in RELEASED.split() if not (ROOT / "docs" / f"{page}.md").is_file()] == []


def test_pages_that_the_product_names_exist_and_have_not_moved():
    command = ["git", "grep", "-I", "-h", "docs/", "--", "node", "operator", "crds", "charts", "examples", "clients"]
    pages = set(re.findall(r"(?<![\w.]/)docs/[a-z/-]+\.md", subprocess.check_output(command, cwd=ROOT, text=True)))
    assert pages
    assert [page for page in pages if (ROOT / page).read_text().startswith("# This page has moved")] == []
