"""Consumers of a world's API description: the web page's forms, shell completion, mypy and tsc."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import pty
import shutil
import socket
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import pytest_asyncio
from typer._completion_shared import get_completion_script

from tests.browser import Chromium, Firefox
from tests.described import HARBOUR
from tests.effort import few_of
from tests.integration.pages import create_world, visiting
from tests.integration.test_typescript_client import QUIET, SKIP_OWN_LIBRARY, project
from tests.integration.worlds import output_of
from tests.js_packages import ROOT, run
from tests.system_packages import provide
from tests.waiting import until

__all__ = ["project"]  # a fixture
MAIN = "import sys; sys.argv[0] = 'agentworld'; from agentworld_cli import main; main()"
PATIENT = "from agentworld_cli import completion; completion._TIMEOUT_SECONDS = 60"  # a busy machine needs longer


@contextlib.asynccontextmanager
async def harbour(folder: Path) -> AsyncIterator[str]:
    """Run a world with the HARBOUR rules, and yield the URL of its gateway."""
    async with create_world(folder, "harbour", HARBOUR) as local:
        yield str((await local.up()).gateway)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def gateway(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[str]:
    """The gateway of one harbour for all tests that neither count its blocks nor change its rules."""
    async with harbour(tmp_path_factory.mktemp("harbour")) as url:
        yield url


@pytest.mark.parametrize("browser", [Chromium, pytest.param(Firefox, marks=pytest.mark.long)])
async def test_page_builds_action_forms_from_the_description(tmp_path, browser):
    async with visiting(create_world(tmp_path, "harbour", HARBOUR), browser) as (seen, site):

        async def sent(kind: str, says: str, **fields: str) -> None:
            await seen.put("#kind", kind)
            for name, value in fields.items():
                await seen.put({"json": "textarea", "other": "#other-kind"}.get(name, f"[name={name}]"), value)
            await seen.click("#details button", "Sign and submit")
            await seen.shows("#details [role=status]", says)

        await seen.open(site.link)
        await seen.shows("#details", "first block")
        await seen.click("#act", "Join")
        await seen.click("#details button", "Join")
        await seen.shows("#details button", "Sign and submit")
        offered = "`${kind.options[0].value} ${kind.value}`"
        assert await seen.run(offered) == "harbour.fish message.send", "nobody has shown yet what a newcomer can do"
        await seen.put("#kind", "harbour.fish")
        await seen.shows("#details", "Fish in the harbour.")
        await seen.shows("#details small", "how many nets the boat casts · a whole number from 1 to 10")
        await seen.put("[name=nets]", "11")
        assert await seen.run("document.querySelector('[name=nets]').validity.rangeOverflow")
        await sent("harbour.sail", "name must be text of 0 to 4 characters", name="Berta")
        await sent("harbour.sail", "crew is not valid JSON", crew="[ada]")
        await sent("harbour.fish", "in block 2. harbour returned 3.", nets="3")
        await sent("harbour.sail", "in block 3")
        await sent("harbour.sail", "in block 4", to="south", name="", slow="true", depth="-9", more="7")
        await sent("harbour.look", "in block 5", json='{"far": 1}')
        await sent("", "harbour returned pier.walk", other="pier.walk ")
        await sent("agent.move", "in block 7", to="8")
        await seen.shows("#agents > div", "8, 4")
        key = tmp_path / "world/keys/aurora-governance/g1.pem"
        purse = str(ROOT / "examples/modules/typescript/purse.wasm")
        await seen.put("#kind", "harbour.sail")
        await seen.put("[name=name]", "Ber")
        await seen.run("document.querySelector('[name=name]').focus()")
        steps = (("dry-run", "1"), ("approve", "1", "--agent", "second"), ("apply", "1"))
        for words in (("module", "publish", purse), *(("proposal", *step) for step in steps)):
            await output_of(*words, "--key", str(key), "-g", site.gateway)
        has_it = "document.querySelector('#kind').textContent.includes('purse.pay')"
        await seen.waits_for(has_it, "the form has the new action")
        being_typed = "`${kind.value} ${document.activeElement.name} ${document.activeElement.value}`"
        assert await seen.run(being_typed) == "harbour.sail name Ber", "new rules keep the fields that are unchanged"
        await sent("purse.pay", "there is nobody else of this name", to="eve", amount="1")
        said = await output_of("events", "action.taken", "-o", "json", "-g", site.gateway)
    usual = {"to": "north", "name": "Ida", "slow": False, "crew": [], "depth": None, "load": {}, "more": "7"}
    assert [one["payload"] for one in map(json.loads, said.splitlines()) if one["kind"] == "harbour.sail"] == [
        usual,
        usual | {"to": "south", "name": "", "slow": True, "depth": -9, "more": 7},
    ]


@pytest.mark.parametrize("shell", few_of(["bash", "zsh", "fish"], some=1))
async def test_shell_completes_action_kinds_fields_and_choices(tmp_path, gateway, shell):
    if missing := provide({shell: shell}):
        pytest.skip(missing)
    (tmp_path / "agentworld").write_text(f'#!/bin/sh\nexec {sys.executable} -c "{PATIENT}; {MAIN}" "$@"\n')
    (tmp_path / "agentworld").chmod(0o755)
    script = get_completion_script(prog_name="agentworld", complete_var="_AGENTWORLD_COMPLETE", shell=shell)
    (tmp_path / "completion").write_text(("autoload compinit; compinit -u -D\n" if shell == "zsh" else "") + script)
    ours, theirs = pty.openpty()
    os.set_blocking(ours, False)
    typed = tmp_path / "typed"
    process = await asyncio.create_subprocess_exec(
        *("setsid", "--ctty", shell, {"bash": "--norc", "zsh": "-f", "fish": "--no-config"}[shell]),
        **dict.fromkeys(("stdin", "stdout", "stderr"), theirs),
        cwd=tmp_path,
        env=os.environ | {"PATH": f"{tmp_path}:{os.environ['PATH']}", "HOME": str(tmp_path), "TERM": "vt100"},
    )

    async def has_run() -> str | None:
        with contextlib.suppress(BlockingIOError):
            print(os.read(ours, 65536))
        return (typed.exists() and typed.read_text()) or None

    try:
        os.write(ours, b"source completion; echo ready > typed\n")
        await until(has_run, "the shell has started")
        typed.unlink()
        keys = "harbour.f\tne\t3 harbour.sa\tto=s\tsl\tt\t"
        os.write(ours, f"agentworld submit -g {gateway} {keys} > typed\x01echo \n".encode())
        line = await until(has_run, "the line is completed")
    finally:
        process.kill()
        await process.wait()
        os.close(ours)
        os.close(theirs)
    assert line.split()[4:] == ["harbour.fish", "nets=3", "harbour.sail", "to=south", "slow=true"]
    assert not (tmp_path / "sailed").exists()


@pytest.mark.parametrize("is_listening", [False, True])
def test_completion_silently_falls_back_to_builtin_actions_without_a_gateway(is_listening):
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))
        if is_listening:
            silent.listen()
        words = f"COMP_WORDS=agentworld\nsubmit\n-g\nhttp://127.0.0.1:{silent.getsockname()[1]}\nagent."
        variables = ("_AGENTWORLD_COMPLETE=complete_bash", words, "COMP_CWORD=4")
        said = run("env", *variables, "sh", "-c", 'exec "$@" 2>&1', "-", sys.executable, "-c", MAIN)
    assert said.split() == ["agent.register", "agent.move"]


async def test_generated_python_types_pass_mypy_and_work_against_a_world(tmp_path, gateway):
    (tmp_path / "ada.py").write_text(
        """import asyncio, sys
from agentworld_client.agent import connect
from agentworld_client.keys import generate
from harbour_types import Actions, HarbourCaughtEvent

async def wrong(ada: Actions) -> None:
    await ada.harbour_fish(nets="3")  # type: ignore[arg-type]
    await ada.harbour_fish()  # type: ignore[call-arg]
    await ada.harbour_sail(to="west")  # type: ignore[arg-type]
    caught: HarbourCaughtEvent = {"fsh": 1}  # type: ignore[typeddict-unknown-key]

async def main() -> None:
    async with connect(sys.argv[1], key=generate(), agent="ada") as agent:
        ada = Actions(agent)
        await ada.agent_register(position=[0, 0])
        await ada.harbour_look(far=1)
        print((await ada.harbour_sail(to="south", crew=["bob"], depth=None, load={"salt": 1})).results)

asyncio.run(main())
"""
    )
    text = await output_of("types", "python", "-g", gateway)
    (tmp_path / "harbour_types.py").write_text(text)
    said = await asyncio.to_thread(run, sys.executable, "ada.py", gateway, cwd=tmp_path)
    assert said == "{'harbour': ['south', 'Ida', False, ['bob'], None, {'salt': 1}, '7']}\n"
    # With the project's settings, which are strict, mypy can reuse the analysis of the client from `make types`.
    if (ROOT / ".mypy_cache").exists():
        shutil.copytree(ROOT / ".mypy_cache", tmp_path / ".mypy_cache")
    options = ("--strict", "--config-file", str(ROOT / "pyproject.toml"))
    run(sys.executable, "-m", "mypy", *options, "ada.py", "harbour_types.py", cwd=tmp_path)


async def test_generated_typescript_types_pass_tsc_and_work_against_a_world(project, tmp_path):
    run("npm", "install", *QUIET, "typescript@5.4.5", "@types/node@20", cwd=project)
    run("npm", "pkg", "set", "type=module", cwd=project)
    (project / "ivy.ts").write_text(
        """import { ActionNotTaken, Agent, description, makeKey } from "agent-world";
import type { Actions, Events } from "./harbour.js";

const gateway = process.argv[2];
const ivy = new Agent<Actions>({ gateway, world: "aurora", id: "ivy", ...(await makeKey()) });
const refused = (error: ActionNotTaken) => console.log(error.code, error.message);
await ivy.act("agent.register", { position: [0, 0] });
// @ts-expect-error: no such choice
await ivy.act("harbour.sail", { to: "west" }).catch(refused);
// @ts-expect-error: a field is missing
await ivy.act("harbour.fish", {}).catch(refused);
// @ts-expect-error: no such kind
const later = () => ivy.act("harbour.fsh", { nets: 1 });
const caught: Events["harbour.caught"] = { fish: 1 };
console.log((await description({ gateway })).height);
await ivy.act("pier.walk", {});
console.log((await ivy.act("harbour.fish", { nets: 3 })).results);
"""
    )
    async with harbour(tmp_path) as gateway:
        text = await output_of("types", "typescript", "-g", gateway)
        (project / "harbour.ts").write_text(text)
        options = ("--strict", "--target", "es2022", "--module", "nodenext", "--types", "node", SKIP_OWN_LIBRARY)
        await asyncio.to_thread(run, "sh", "-c", 'npx tsc "$@" >&2', "-", *options, "ivy.ts", cwd=project)
        said = await asyncio.to_thread(run, "node", "ivy.js", gateway, cwd=project)
    assert said.splitlines() == [
        'denied refused: harbour refuses it: to must be one of north, south, not "west"',
        "denied refused: harbour refuses it: harbour.fish needs nets; it takes nets",
        "1",
        "{ harbour: 3 }",
    ]
