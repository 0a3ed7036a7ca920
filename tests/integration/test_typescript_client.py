"""The npm package for TypeScript and JavaScript, installed from its tarball and run against a real world."""

import asyncio
import contextlib
import functools
import re
import shutil
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.browser import Chromium, page
from tests.integration.worlds import LocalWorld, agents, registrations, verify, world
from tests.js_packages import ROOT, install_build_tools, run

PACKAGE = ROOT / "clients" / "typescript"
QUIET = ("--no-audit", "--no-fund")
SKIP_OWN_LIBRARY = "--skipDefaultLibCheck"
"""Keeps tsc from checking its own declarations, such as those of the DOM. It still checks those of every package."""


@pytest.fixture
def project(tmp_path: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A project that has installed the packed package with lifecycle scripts disabled, as many users and tools do."""
    if shutil.which("npm") is None:
        pytest.skip("npm is not installed; Node.js 26 or newer has it")
    return shutil.copytree(install_package(tmp_path_factory.getbasetemp()), tmp_path / "project", symlinks=True)


@functools.cache
def install_package(parent: Path) -> Path:
    """Pack the package, install it in a new project below ``parent``, and return that project."""
    folder = Path(tempfile.mkdtemp(dir=parent))
    run("npm", "pack", "--ignore-scripts", "--pack-destination", str(folder), cwd=PACKAGE)
    (packed,) = folder.glob("*.tgz")
    run("npm", "install", "--offline", "--ignore-scripts", *QUIET, str(packed), cwd=folder)
    return folder


async def test_example_agent_acts_in_a_world_and_verifies_its_head(project, tmp_path):
    async with LocalWorld(tmp_path, world(1)) as local:
        state = await local.up()
        assert state.gateway is not None
        async with local.client() as gateway:
            await gateway.submit(registrations(agents(3)), wait=True)
            agent = project / "node_modules" / "agent-world" / "examples" / "agent.js"
            said = await asyncio.to_thread(run, "node", str(agent), state.gateway, cwd=project)
            height = (await gateway.status())["head"]["height"]
            mail = [entry["value"]["body"] for entry in await gateway.state_entries("mail/")]
        report = await verify(state.gateway, "--genesis-hash", state.genesis_hash)
    first, *greeted = said.splitlines()
    assert re.fullmatch(rf"aurora {state.genesis_hash}: .* \d+", first)
    assert [re.findall(r"agent-\d|\d,\d", line) for line in greeted] == [[f"agent-{n}", f"{n},0"] for n in range(3)]
    assert mail == ["welcome"] * 3
    assert report["height"] == height


async def test_browser_example_acts_and_verifies_from_another_server(project, tmp_path):
    async with page(tmp_path, Chromium) as seen, LocalWorld(tmp_path, world(1)) as local:
        state = await local.up()
        async with served(project, str(state.gateway)) as address:
            await seen.open(f"{address}/#token={local.token}")
            await seen.shows("#head", state.genesis_hash)
            async with seen.submitting_over_a_socket():
                await seen.click("#join")
            await seen.shows("#me", "0,0")
            assert re.search(r"0,0\D+1\b", await seen.run("me.innerText")), "one validator has signed the position"
            await seen.shows("#blocks li", "agent.registered")
            assert not seen.problems


@contextlib.asynccontextmanager
async def served(project: Path, gateway: str) -> AsyncIterator[str]:
    """Run the server of the browser example, and yield its URL."""
    server = project / "node_modules" / "agent-world" / "examples" / "browser" / "serve.js"
    process = await asyncio.create_subprocess_exec("node", server, gateway, "0", stdout=asyncio.subprocess.PIPE)
    try:
        assert process.stdout is not None
        yield (await process.stdout.readline()).decode().strip()
    finally:
        process.kill()
        await process.wait()


def test_examples_type_check(project):
    tools = install_build_tools() / "node_modules"
    shutil.copytree(PACKAGE / "examples", project / "examples")
    run("npm", "pkg", "set", "type=module", cwd=project)
    options = ("--noEmit", "--checkJs", "--strict", "--target", "es2024", "--module", "nodenext", SKIP_OWN_LIBRARY)
    types = ("--types", "node", "--typeRoots", str(tools / "@types"))
    run(str(tools / ".bin/tsc"), *options, *types, "examples/agent.js", "examples/browser/serve.js", cwd=project)


@pytest.mark.parametrize(
    ("version", "resolutions"),
    [("5.4.5", ("nodenext", "bundler", "node10")), ("7.1.2", ("nodenext", "bundler"))],
)
@pytest.mark.long
def test_old_and_new_typescript_versions_accept_the_types(project, version, resolutions):
    run("npm", "install", *QUIET, f"typescript@{version}", "@types/node@20", cwd=project)
    run("npm", "pkg", "set", "type=module", cwd=project)
    (project / "ivy.ts").write_text(
        """import { Agent, makeKey } from "agent-world";
const ivy = new Agent({ world: "aurora", id: "ivy", ...(await makeKey()) });
const key: Uint8Array = ivy.publicKey;
// @ts-expect-error: the types say something
const wrong: string = key;
"""
    )
    for resolution in resolutions:
        module = "nodenext" if resolution == "nodenext" else "esnext"
        options = ("--noEmit", "--strict", "--target", "es2022", "--module", module, "--moduleResolution", resolution)
        run("npx", "tsc", *options, "--types", "node", "ivy.ts", cwd=project)
