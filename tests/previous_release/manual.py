"""The user documentation and the examples of the previous release, from the git history.

Nothing here comes from the work tree, so an edit of today's manual cannot hide a break. A block is named by its page
and its number there, as in ``docs/guides/forks.md#3``. `git show COMMIT:PAGE` prints the page.
"""

from __future__ import annotations

import atexit
import re
import shutil
import tempfile
import textwrap
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.releases import PREVIOUS_RELEASE, extract_release

PATHS = (
    "README.md",
    "docs",
    "examples",
    "charts/agent-world/README.md",
    "charts/agent-world/values.yaml",
    "clients/typescript/README.md",
    "clients/typescript/examples",
)
FENCE = re.compile(
    r"^(?P<indent> *)```(?P<language>\w*)[^\n]*\n(?P<code>.*?)^(?P=indent)```$", re.MULTILINE | re.DOTALL
)


@dataclass(frozen=True)
class Block:
    """A code block of a page, or a whole file of examples/."""

    name: str
    language: str
    code: str

    @property
    def page(self) -> str:
        return self.name.partition("#")[0]


@cache
def checkout() -> Path:
    """Return a directory with the release's files, which must not be changed."""
    directory = Path(tempfile.mkdtemp(prefix="previous-release-"))
    atexit.register(shutil.rmtree, directory)
    try:
        extract_release(PREVIOUS_RELEASE, directory, *PATHS)
    except pytest.skip.Exception as missing:
        pytest.fail(str(missing), pytrace=False)  # A skip would let CI pass without any example.
    return directory


@cache
def read(path: str) -> str:
    return (checkout() / path).read_text(encoding="utf-8")


def list_files(pattern: str) -> list[str]:
    return sorted(path.relative_to(checkout()).as_posix() for path in checkout().glob(pattern) if path.is_file())


@cache
def blocks() -> dict[str, Block]:
    """Return the code blocks of all pages for users, by name."""
    found = [
        Block(f"{page}#{number}", match["language"], textwrap.dedent(match["code"]))
        for page in list_files("**/*.md")
        if not page.startswith("docs/develop/")
        for number, match in enumerate(FENCE.finditer(read(page)), start=1)
    ]
    return {block.name: block for block in found}


@cache
def example_files() -> dict[str, Block]:
    """Return the files of examples/ and of the TypeScript client's examples. A module's code is left empty."""
    languages = {".py": "python", "": "sh"}
    found = {}
    for name in list_files("**/examples/**/*"):
        suffix = Path(name).suffix
        if suffix != ".md":
            found[name] = Block(name, languages.get(suffix, suffix[1:]), "" if suffix == ".wasm" else read(name))
    return found


def all_code() -> list[Block]:
    return [*blocks().values(), *example_files().values()]


def split_console(code: str) -> list[tuple[str, str]]:
    """Return each command of a console block, with the output that the page shows for it."""
    entries = re.findall(r"^\$ ((?:[^\n]*\\\n)*[^\n]*)\n(.*?)(?=^\$ |\Z)", code, re.MULTILINE | re.DOTALL)
    assert entries, f"this console block has no $ prompt:\n{code}"
    return entries


@cache
def read_documents(block: Block) -> list[Any]:
    """Return the YAML documents of a block, or of the here-documents that it applies."""
    texts = (
        [block.code]
        if block.language == "yaml"
        else re.findall(r"-f - <<EOF\n(.*?)^EOF", block.code, re.MULTILINE | re.DOTALL)
    )
    return [document for text in texts for document in yaml.safe_load_all(text) if document]
