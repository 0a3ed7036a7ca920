"""However a world is started on one machine, a client without credentials gets none of its data and commits nothing."""

import asyncio
import contextlib
import json
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from agentworld.world import World
from agentworld_client import keys
from agentworld_client.agent import connect
from agentworld_client.gateway import GatewayClient
from agentworld_core.ids import peer_id_of
from agentworld_supervisor.final_backup import TAKING_OVER
from agentworld_supervisor.ports import free_port
from agentworld_util.extras import libp2p_notice
from tests import processes
from tests.integration import buckets
from tests.integration.worlds import CLI, SECONDS, resource, run_json
from tests.stranger import Leak, Stranger, listening_addresses
from tests.waiting import until

SECRET, KEEPER = "open-sesame", "keeper-of-the-vault"
HIDDEN = (SECRET, KEEPER, "vault.")
VAULT = f"""from agentworld import emit, on, rows, start, view

start({{"password": "{SECRET}"}})
notes = rows("notes", private=True)


@view
def see(vault, agent):
    return {{"mine": notes.get(agent)}}


@on("vault.put")
def put(vault, action, note: str):
    notes[action.actor] = note
    emit("vault.stored", to=[action.actor], note=note)
"""
IN_PROCESS = f"""import asyncio
from agentworld.world import World
from agentworld_client.mcp.server import serving

async def main():
    world = World(["vault.py"], name="aurora")
    async with world.connect(agent="{KEEPER}") as keeper, serving([keeper], http=0) as server:
        await keeper.act("vault.put", note="{SECRET}")
        print(world.show().url, server.url, flush=True)
        await asyncio.Future()

asyncio.run(main())
"""
LINK = r"http://127\.0\.0\.1:\d+/#token=[\w-]+"
NODE_CHANNELS = {"http", "https", "peer"}


@pytest.fixture(autouse=True)
def in_own_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "home"))
    Path("vault.py").write_text(VAULT)


class Program:
    """A running program and its output."""

    def __init__(self, *command: str):
        self._output = Path(f"output-{len(list(Path().glob('output-*')))}")
        with self._output.open("wb") as file:
            self.process = processes.Popen(command, stdin=subprocess.DEVNULL, stdout=file, stderr=file)

    def has_ended_or_waits(self) -> bool:
        """Return whether the program has ended, or is a restored world that waits to take over its backup."""
        return self.process.poll() is not None or TAKING_OVER in self._output.read_text()

    async def prints(self, pattern: str) -> str:
        def search() -> re.Match[str] | None:
            assert self.process.poll() is None, self._output.read_text()
            return re.search(rf"({pattern})\s", self._output.read_text())

        return (await until(search, f"{self.process.args} prints {pattern}"))[1]


@contextlib.asynccontextmanager
async def running(*words: str, program: tuple[str, ...] = CLI) -> AsyncIterator[Program]:
    started = Program(*program, *words)
    process = started.process
    try:
        yield started
    finally:
        process.send_signal(signal.SIGINT)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(5):
                await until(started.has_ended_or_waits, "the program has stopped")
        process.terminate()
        await asyncio.to_thread(process.wait, SECONDS)


async def write_world(*more: dict[str, Any], **spec: Any) -> str:
    """Write the manifest of a World that starts with the rules of the vault, and return the name of the file."""
    await run_json("module", "build", "vault.py", "--into", "vault")
    return write_manifest(*more, **spec)


def write_manifest(*more: dict[str, Any], **spec: Any) -> str:
    artifact = {"configMapKeyRef": {"name": "vault", "key": "vault.wasm"}}
    genesis = {"modules": [{"moduleId": "vault", "version": "1.0.0", "artifact": artifact}]}
    world = resource("World", "aurora", **{"validators": {"replicas": 1}, "genesis": genesis} | spec)
    Path("world.yaml").write_text(yaml.safe_dump_all([world, *more]))
    return "world.yaml"


async def store_secret(link: str) -> None:
    async with connect(link, key=keys.generate(), agent=KEEPER) as keeper:
        await keeper.register()
        await keeper.act("vault.put", note=SECRET)


async def read_secret(link: str) -> None:
    """Check that a printed link works, and that the world behind it has a secret to lose."""
    async with GatewayClient(link, patience=SECONDS) as client:

        async def has_secret() -> bool:
            return SECRET in str(await client.rows("vault", "notes"))

        await until(has_secret, "the link shows the secret")


async def attack(link: str, *programs: Program, world_id: str = "aurora") -> tuple[Stranger, list[Leak]]:
    stranger, addresses = Stranger(world_id, HIDDEN), listening_addresses(*(item.process.pid for item in programs))
    return stranger, await stranger.try_ports(addresses, origin=link.partition("/#")[0])


async def assert_closed(link: str, *programs: Program, world_id: str = "aurora") -> Stranger:
    """Check the ports of the programs that run the world behind a link."""
    await read_secret(link)
    stranger, leaks = await attack(link, *programs, world_id=world_id)
    assert not leaks
    assert set().union(*stranger.channels.values()) == NODE_CHANNELS
    async with GatewayClient(link, patience=SECONDS) as member:
        assert not await stranger.accepted_actions(member)
    return stranger


async def assert_copy_is_closed(link: str, program: Program, *, ports: int = 1) -> None:
    """Check a program that serves a copy of a world."""
    await read_secret(link)
    stranger, leaks = await attack(link, program)
    assert not leaks
    assert list(stranger.channels.values()) == [{"http"}] * ports


async def test_a_world_its_servers_its_fork_and_its_restore_are_closed(tmp_path):
    observer_key, bucket_port, share_port = keys.generate(), free_port(), free_port()
    keys.save(observer_key, Path("observer.pem"))
    manifest = await write_world(
        buckets.SECRET,
        storage={"objectStore": buckets.object_store(bucket_port)},
        network={"allowedPeers": [peer_id_of(observer_key.public_key)]},
    )
    with buckets.serving(tmp_path, bucket_port):
        async with running("up", "-f", manifest, "--data", "world", "--port", "0") as up:
            link = await up.prints(LINK)
            await store_secret(link)
            await run_json("share", "--data", "world", "--at", f"127.0.0.1:{share_port}")
            (peer, *_) = json.loads((tmp_path / "world/peers.json").read_text())
            genesis_hash = (await run_json("status", "--gateway", link))["genesis_hash"]
            origin = ("--world", "aurora", "--genesis-hash", genesis_hash, "--peer", peer["addresses"][0])
            async with (
                running("mcp", "--agent", "model", "--http", "0", "--gateway", link, "-o", "json") as mcp,
                running("observe", *origin, "--identity-file", "observer.pem") as observer,
            ):
                mcp_port = int(re.findall(r":(\d+)/mcp", await mcp.prints(r"http://.*/mcp.*"))[0])
                await assert_copy_is_closed(await observer.prints(LINK), observer)
                stranger = await assert_closed(link, up, mcp)
                assert {share_port, mcp_port} < {port for _, port in stranger.channels}
            await run_json("fork", "--as", "branch", "--data", "branch", "--gateway", link)

        async with running("up", "--data", "branch", "--port", "0") as up:
            await assert_closed(await up.prints(LINK), up, world_id="branch")

        shutil.move("world/keys", "keys")
        shutil.rmtree("world")
        await run_json("restore", "-f", manifest, "--keys", "keys", "--data", "world")
        async with running("up", "--data", "world", "--port", "0") as up:
            await assert_closed(await up.prints(LINK), up)


async def test_a_development_world_is_closed():
    async with running("dev", "vault.py", "--port", "0") as dev:
        link = await dev.prints(LINK)
        async with GatewayClient(link, patience=SECONDS) as client:
            world_id = (await client.genesis()).world_id

            async def has_rules() -> bool:
                return "vault.put" in str(await client.description())

            await until(has_rules, "the rules are active")
        await store_secret(link)
        await assert_closed(link, dev, world_id=world_id)


async def test_the_parties_of_a_shared_world_are_closed_also_before_it_is_founded():
    for name in ("ada", "bo"):
        await run_json("card", name, "--address", f"127.0.0.1:{free_port()}", "--data", name)
    founding = ("bootstrap", "aurora", "ada.card", "bo.card", "-f", await write_world())
    async with running(*founding, "--data", "ada", "--port", "0") as ada:
        invitation = await ada.prints(r"aw1\S+")
        await until(lambda: listening_addresses(ada.process.pid), "the founder waits for the other party")
        stranger, leaks = await attack("", ada)
        assert not leaks
        assert {"peer"} in stranger.channels.values()
        async with running("join", invitation, "--data", "bo", "--port", "0") as bo:
            link = await ada.prints(LINK)
            await store_secret(await bo.prints(LINK))
            await assert_closed(link, ada, bo)
            assert invitation not in await asyncio.to_thread(Path(f"/proc/{bo.process.pid}/cmdline").read_text)


async def test_the_servers_of_an_in_process_world_are_closed():
    async with running(IN_PROCESS, program=(sys.executable, "-c")) as program:
        await program.prints(r"http://\S+/mcp")
        await assert_copy_is_closed(await program.prints(LINK), program, ports=2)


async def test_a_shown_archive_is_closed_and_gets_a_new_token_each_time():
    world = World(["vault.py"], name="aurora")
    world.agent(KEEPER).act("vault.put", note=SECRET)
    world.export("run.tar")
    async with running("show", "run.tar") as show, running("show", "run.tar") as again:
        link = await show.prints(LINK)
        await assert_copy_is_closed(link, show)
        assert link.partition("#")[2] != (await again.prints(LINK)).partition("#")[2]


async def test_the_stranger_gets_into_a_world_that_is_opened():
    libp2p = {"libp2p": not libp2p_notice()}
    manifest = await write_world(gateway={"access": {"anonymous": "Submit"}}, network=libp2p)
    async with running("up", "-f", manifest, "--data", "world", "--port", "0") as up:
        address = await up.prints(r"http://127\.0\.0\.1:\d+/?")
        await store_secret(address)
        async with GatewayClient(address, patience=SECONDS) as member:
            stranger, leaks = await attack(address, up)
            assert {leak.channel for leak in leaks} == {"http"}
            assert any(SECRET.encode() in leak.answer for leak in leaks)
            assert "GET /v1/socket (101)" in {leak.request for leak in leaks}
            assert await stranger.accepted_actions(member) == {"http"}

        await run_json("apply", "-f", write_manifest(network={"peers": "Anyone"} | libp2p), "--data", "world", "--wait")
        async with GatewayClient(address, token_file="world/tokens/default", patience=SECONDS) as member:
            stranger, leaks = await attack(address, up)
            channels = {"peer", "libp2p"} if libp2p["libp2p"] else {"peer"}
            assert {leak.channel for leak in leaks} == channels
            assert {leak.channel for leak in leaks if SECRET.encode() in leak.answer} == channels
            assert "peer" in await stranger.accepted_actions(member)
