"""The browser page: how a node serves it, and its JavaScript modules that run in Node.js."""

from __future__ import annotations

import re
import shutil
import subprocess
from pathlib import Path

import aiohttp
import pytest
from syrupy.assertion import SnapshotAssertion

from agentworld_node.api.page import PAGE_DIR
from tests.prerequisites import needs_nodejs
from tests.unit.node.running import MemoryWorld, RunningNode

ROOT = Path(__file__).parents[4]


async def test_gateway_serves_the_page_and_all_its_assets_with_a_strict_csp(node: RunningNode) -> None:
    async with aiohttp.ClientSession(node.url) as session:
        async with session.get("/") as response:
            assert (response.status, response.content_type) == (200, "text/html")
            policy = response.headers["Content-Security-Policy"]
            text = await response.text()
        assert "default-src 'none'" in policy
        assert "unsafe" not in policy
        named = re.findall(r'(?:src|href)="(?!data:)([^"]+)"', text)
        imported = [
            f"page/{name}" for file in PAGE_DIR.glob("*.js") for name in re.findall(r'"\./(.+)"', file.read_text())
        ]
        assert {"page/main.js", "page/style.css", "page/wire.js"} <= {*named, *imported}
        for path in {*named, *imported}:
            async with session.get(f"/{path}") as response:
                assert response.status == 200, path
                assert response.headers["X-Content-Type-Options"] == "nosniff"
        async with session.get("/page/..%2Fapi%2Fpage.py") as response:
            assert response.status == 404


async def test_page_can_be_disabled(alone: MemoryWorld) -> None:
    alone.material.write_settings({"gateway": {"page": False}})
    (node,) = await alone.start("v0")
    async with aiohttp.ClientSession(node.url) as session:
        for path in ("/", "/page/main.js"):
            async with session.get(path) as response:
                assert response.status == 404
                assert "spec.gateway.page" in (await response.json())["error"]["remedy"]


async def test_storage_node_serves_a_plain_text_notice_instead_of_the_page(
    alone: MemoryWorld, text_snapshot: SnapshotAssertion
) -> None:
    (node,) = await alone.start("g0", roles=("storage",))
    async with aiohttp.ClientSession(node.url) as session, session.get("/") as response:
        assert (response.status, response.content_type) == (200, "text/plain")
        notice = await response.text()
    assert "g0" in notice
    assert notice == text_snapshot


@pytest.mark.slow
@needs_nodejs
def test_page_modules_pass_their_nodejs_tests(tmp_path: Path) -> None:
    shutil.copytree(PAGE_DIR, tmp_path / "page")
    (tmp_path / "package.json").write_text('{"type": "module"}')
    command = (
        "node",
        Path(__file__).with_name("page.test.mjs"),
        tmp_path / "page",
        ROOT / "docs/reference/wire-vectors.json",
    )
    result = subprocess.run(command, capture_output=True, text=True, timeout=240, check=False)
    assert result.returncode == 0, result.stderr
