"""The JavaScript client keeps retrying for as long as a world is paused."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

from agentworld_node.api.page import PAGE_DIR
from tests.prerequisites import needs_nodejs

SCRIPT = """
import { get } from "./client.js";
for (const code of ["paused", "busy"]) {
  let asked = 0;
  const error = { code, message: code, retry_after_ms: 1 };
  globalThis.fetch = async () => (++asked < 50 ? Response.json({ error }, { status: 503 }) : Response.json("answered"));
  console.log(await get("http://127.0.0.1:1/").catch((failed) => failed.code));
}
"""


@needs_nodejs
def test_paused_error_is_retried_longer_than_other_errors(tmp_path: Path) -> None:
    folder = shutil.copytree(PAGE_DIR, tmp_path / "page")
    (folder / "package.json").write_text('{"type": "module"}')
    (folder / "waits.js").write_text(SCRIPT)
    done = subprocess.run(["node", "waits.js"], cwd=folder, capture_output=True, text=True, check=False)
    assert done.stdout.split() == ["answered", "busy"], done.stderr
