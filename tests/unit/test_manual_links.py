"""Each page of the manual that a message, a description or a docstring names exists."""

import re
import subprocess

from tests.readme import ROOT


def test_pages_that_the_product_names_exist():
    command = ["git", "grep", "-I", "-h", "docs/", "--", "node", "operator", "crds", "charts", "examples", "clients"]
    pages = set(re.findall(r"(?<![\w.]/)docs/[a-z/-]+\.md", subprocess.check_output(command, cwd=ROOT, text=True)))
    assert pages
    assert [page for page in pages if not (ROOT / page).is_file()] == []
