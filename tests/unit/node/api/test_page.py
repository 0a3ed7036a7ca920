"""The browser page: how a node serves it, and its JavaScript modules that run in Node.js."""

import base64
import hashlib
import re
import shutil
import subprocess
from pathlib import Path

import aiohttp
import pytest

from agentworld_node.api import page
from agentworld_node.api.page import PAGE_DIR
from tests.prerequisites import needs_nodejs

ROOT = Path(__file__).parents[4]


async def test_gateway_serves_the_page_and_all_its_assets_with_a_strict_csp(node):
    async with aiohttp.ClientSession(node.url) as session:
        async with session.get("/") as response:
            assert (response.status, response.content_type) == (200, "text/html")
            policy = response.headers["Content-Security-Policy"]
            text = await response.text()
        assert "default-src 'none'" in policy
        assert "unsafe" not in policy
        for tag in ("script", "style"):
            (code,) = re.findall(f"<{tag}[^>]*>(.*?)</{tag}>", text, re.DOTALL)
            digest = base64.b64encode(hashlib.sha256(code.encode()).digest()).decode()
            assert f"{tag}-src 'self' 'sha256-{digest}';" in policy
        for path in [f"page/{file.name}" for file in PAGE_DIR.iterdir()]:
            async with session.get(f"/{path}") as response:
                assert response.status == 200, path
                assert response.headers["X-Content-Type-Options"] == "nosniff"
        async with session.get("/page/..%2Fapi%2Fpage.py") as response:
            assert response.status == 404


async def test_page_needs_one_request_that_fits_three_round_trips_of_slow_start(node):
    async with aiohttp.request("GET", node.url) as response:
        assert re.findall(r'(?:src|href)="(?!data:)[^"]+"', await response.text()) == []
        assert int(response.headers["Content-Length"]) < (10 + 20 + 40) * 1400
    async with aiohttp.request("GET", node.url, headers={"Accept-Encoding": "identity"}) as response:
        assert "Content-Encoding" not in response.headers
        assert (await response.read()).startswith(b"<!doctype html>")


@pytest.mark.parametrize("path", ["/", "/page/wire.js"])
async def test_cached_page_is_valid_until_a_file_changes(node, monkeypatch, path):
    async with aiohttp.ClientSession(node.url) as session:
        async with session.get(path) as first:
            assert first.headers["Cache-Control"] == "no-cache"
        cached = {"If-None-Match": first.headers["ETag"]}
        async with session.get(path, headers=cached) as second:
            assert (second.status, await second.read()) == (304, b"")
            assert second.headers["Content-Security-Policy"] == first.headers["Content-Security-Policy"]
        files = page._load_files()
        upgraded = {name: files[name] + "upgraded();\n" for name in ("wire.js", "bundle.js")}
        monkeypatch.setattr(page, "_load_files", lambda: files | upgraded)
        monkeypatch.setattr(page, "_build_resource", page._build_resource.__wrapped__)
        monkeypatch.setattr(page, "_load_bundle", page._load_bundle.__wrapped__)
        async with session.get(path, headers=cached) as third:
            assert (third.status, "upgraded();" in await third.text()) == (200, True)


async def test_page_can_be_disabled(alone):
    alone.material.write_settings({"gateway": {"page": False}})
    (node,) = await alone.start("v0")
    async with aiohttp.ClientSession(node.url) as session:
        for path in ("/", "/page/main.js"):
            async with session.get(path) as response:
                assert response.status == 404
                assert "spec.gateway.page" in (await response.json())["error"]["remedy"]


async def test_storage_node_serves_a_plain_text_notice_instead_of_the_page(alone, text_snapshot):
    (node,) = await alone.start("g0", roles=("storage",))
    async with aiohttp.ClientSession(node.url) as session, session.get("/") as response:
        assert (response.status, response.content_type) == (200, "text/plain")
        notice = await response.text()
    assert "g0" in notice
    assert notice == text_snapshot


@needs_nodejs
@pytest.mark.parametrize("script", ["page.test.mjs", "numbers.test.mjs"])
def test_page_modules_pass_their_nodejs_tests(tmp_path, script):
    shutil.copytree(PAGE_DIR, tmp_path / "page")
    (tmp_path / "package.json").write_text('{"type": "module"}')
    command = (
        "node",
        Path(__file__).with_name(script),
        tmp_path / "page",
        ROOT / "docs/reference/wire-vectors.json",
    )
    result = subprocess.run(command, capture_output=True, text=True, timeout=240, check=False)
    assert result.returncode == 0, result.stderr
