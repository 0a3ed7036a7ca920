"""Programs written for a release, and the commands that scripts call, still work with the current code."""

from __future__ import annotations

import contextlib
import io
import json
import sys
from pathlib import Path

import pytest

from agentworld_cli import main
from agentworld_client.gateway import GatewayClient
from tests.compat import client
from tests.compat.conftest import ReleasedWorld
from tests.compat.observe import Ended, observe, observe_routes
from tests.compat.surface import current, is_kept, recorded

# Released constants that hold prose. Like every message they may be reworded, but they must remain strings.
MESSAGE_CONSTANTS = (
    "agentworld_client.bucket_pages.NOT_WHOLE",
    "agentworld_client.mcp_server.INSTRUCTIONS",
    "agentworld_client.object_store.OTHER_OBJECTS",
    "agentworld_client.status.NO_KEYS",
)


async def test_released_client_program_still_works(relic: ReleasedWorld) -> None:
    await client.main(relic.gateway, relic.folder / "ada.pem")


@pytest.mark.quick
def test_every_released_name_exists_and_is_backward_compatible() -> None:
    now = current()
    changed = {name: (form, now.get(name)) for name, form in recorded().items() if not is_kept(form, now.get(name))}
    for name in MESSAGE_CONSTANTS:
        assert now[name].startswith(("'", '"')), name
        changed.pop(name, None)
    assert changed == {}


@pytest.mark.parametrize(
    ("after", "kept"),
    [
        ("(self, height, *, timeout=5, limit=1)", True),
        ("(self, height, limit=1, *, timeout=5)", True),
        ("(self, height, timeout=5)", True),
        ("(self, *, height, timeout=5)", False),
        ("(self, block, *, timeout=5)", False),
        ("(self, height, limit, *, timeout=5)", False),
        ("(self, height, *, limit, timeout=5)", False),
        ("(self, height, *, timeout=6)", False),
        ("(self, height)", False),
        ("async (self, height, *, timeout=5)", False),
        ("(self, *words, **named)", True),
        (None, False),
    ],
)
def test_incompatible_signature_changes_are_detected(after: str | None, kept: bool) -> None:
    assert is_kept("(self, height, *, timeout=5)", after) is kept


def run(words: list[str]) -> Ended:
    """Run a command in this process, so that the CLI is imported only once."""
    output, errors, code = io.StringIO(), io.StringIO(), 0
    with pytest.MonkeyPatch.context() as patch, contextlib.redirect_stdout(output), contextlib.redirect_stderr(errors):
        patch.setattr(sys, "argv", ["agentworld", *words])
        if "--gateway" in words:  # this command addresses a closed port, and would retry for ten seconds
            patch.setitem(GatewayClient.__init__.__kwdefaults__, "patience", 0.2)
        try:
            main()
        except SystemExit as ended:
            code = int(ended.code or 0)
    return code, output.getvalue(), errors.getvalue()


def test_commands_and_routes_keep_their_flags_exit_codes_and_fields(
    release: Path, relic: ReleasedWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("AGENTWORLD_GATEWAY", relic.gateway)
    # After an earlier test has used a bucket, commands exit through os._exit, which would end pytest with status 0.
    monkeypatch.setattr("os._exit", sys.exit)
    before = {item["command"]: item for item in json.loads((release / "commands.json").read_text())}
    broken = []
    found = observe(run, keys=relic.folder, archive=release / "export.tar", stopped=relic.stopped)
    for item in (*found, *observe_routes(relic.gateway)):
        old = before.pop(item["command"])
        gone = sorted(set(old["fields"]) - set(item["fields"]))
        if item["exit"] != old["exit"] or gone:
            broken.append(f"{item['command']}: exit code {item['exit']}, was {old['exit']}; gone: {gone}")
    assert not broken, "\n".join(broken)
    assert not before
