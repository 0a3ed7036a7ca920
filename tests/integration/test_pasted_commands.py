"""Every shell block of every Markdown page means the same when it is pasted into bash and into zsh, the shell of macOS.

Both shells run interactively, as in a terminal. There, zsh has no comments, refuses a pattern that matches no file, and
reads `$NAME:h` as a modifier. The PATH is empty, so no program runs: each shell only records the words of the command.
"""

import re
import shutil
import subprocess
import tempfile
from collections import Counter
from pathlib import Path

import pytest

from tests import readme
from tests.system_packages import provide

SHELLS = {"bash": ("--norc", "--noprofile", "--noediting", "-i"), "zsh": ("--no-rcs", "--no-zle", "-i")}
# Each shell has its own name for the function that runs in place of a missing program.
RECORDER = r"""
command_not_found_handle() { local line; printf -v line '<%s>' "$@"; printf '%s\n' "$line" >>"$CALLS"; echo output; }
command_not_found_handler() { command_not_found_handle "$@"; }
"""
END = "end-of-the-block"


@pytest.fixture(scope="module", autouse=True)
def zsh() -> None:
    if missing := provide({"zsh": "zsh"}):
        pytest.skip(missing)


def paste(shell: str, block: str) -> Counter[str]:
    """Count the commands that the shell would run. Their order is left out, because it varies within a pipeline."""
    # Without slashes, the block cannot name a program or a file outside of its temporary directory.
    block = block.replace("~/", "home/").replace("/", "%")
    with tempfile.TemporaryDirectory() as home:
        calls = Path(home, ".calls")
        calls.touch()
        subprocess.run(
            [shutil.which(shell), *SHELLS[shell]],
            input=f"{RECORDER}{block}\n{END}\nwait\n".encode(),
            env={"HOME": home, "PATH": f"{home}/bin", "CALLS": str(calls), "TMPDIR": home, "LANG": "C.UTF-8"},
            cwd=home,
            capture_output=True,
            start_new_session=True,  # An interactive shell would otherwise take over the developer's terminal.
            timeout=60,
            check=False,
        )
        recorded = calls.read_text(encoding="utf-8").replace(home, "~")
    return Counter(re.sub(r"(/dev|/proc/self)/fd/\d+", "PIPE", recorded).splitlines())


def find_fault(block: str) -> str | None:
    in_bash, in_zsh = paste("bash", block), paste("zsh", block)
    if in_bash != in_zsh:
        return "\n".join(["only in bash:", *(in_bash - in_zsh), "only in zsh:", *(in_zsh - in_bash)])
    if f"<{END}>" not in in_bash:
        return "a block leaves the shell waiting for more input, or ends it"
    return None


def shell_commands(page: str) -> str:
    """Return the page's scripts, and the commands of its transcripts with their continuation lines."""
    blocks = []
    for _, language, code in readme.all_blocks(page):
        if language in ("sh", "bash", "shell"):
            blocks.append(code)
        elif language == "console":
            blocks.append("".join(re.findall(r"^\$ ((?:.*\\\n)*.*\n)", code, flags=re.MULTILINE)))
    return "".join(blocks)


def test_every_shell_block_means_the_same_in_bash_and_zsh():
    listed = subprocess.check_output(["git", "ls-files", "*.md"], cwd=readme.ROOT, text=True)
    scripts = {page: script for page in listed.splitlines() if (script := shell_commands(page))}
    assert {"README.md", "docs/getting-started/installation.md"} <= scripts.keys()
    faults = [f"{page}:\n{fault}" for page, script in scripts.items() if (fault := find_fault(script))]
    if faults:
        pytest.fail("\n\n".join(faults), pytrace=False)


@pytest.mark.parametrize(
    "block",
    [
        "make demo  # a comment\n",
        "hack/release  # a comment\n",
        "# a comment\nmake demo\n",
        "pip install .[node]\n",
        "curl http://127.0.0.1/v1/blocks?from=1\n",
        "image=node\ndocker build -t $image:latest .\n",
        "pods='aurora-0 aurora-1'\nkubectl delete $pods\n",
        "kubectl patch -p '{\n",
    ],
)
def test_a_block_that_cannot_be_pasted_is_found(block):
    assert find_fault(block)
