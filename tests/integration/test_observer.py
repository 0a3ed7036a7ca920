"""``agentworld observe`` follows a world of real processes, given only a peer address and the genesis hash."""

import asyncio
import functools
import json
import signal

from agentworld_client import keys
from agentworld_client.gateway import GatewayClient
from agentworld_core.ids import peer_id_of
from agentworld_supervisor.ports import free_port
from tests.integration.worlds import CLI, LocalWorld, agents, moves, registrations, run_cli, world
from tests.waiting import until


async def test_observer_replays_to_the_same_state_and_follows_new_blocks(tmp_path):
    keys.save(identity := keys.generate(), tmp_path / "observer.pem")
    manifest = world(1, gateway={"replicas": 0}, network={"allowedPeers": [peer_id_of(identity.public_key)]})
    async with LocalWorld(tmp_path, manifest) as local:
        state = await local.up()
        actors = agents(2)
        (listed,) = json.loads((local.data / "peers.json").read_text())
        words = ["observe", "--world", "aurora", "--genesis-hash", state.genesis_hash, "--peer", listed["addresses"][0]]
        words += ["--identity-file", str(tmp_path / "observer.pem")]
        async with local.client() as client:
            await client.submit(registrations(actors), wait=True)
            await client.submit(moves(actors, 3), wait=True)
            once = await run_cli(*words, "--replay", "--once", "--output", "json")
            assert once.returncode == 0, once.stderr
            report = json.loads(once.stdout)
            head = (await client.status())["head"]
            assert (report["head"], report["state_root"]) == (head, head["state_root"])
            assert (report["applied"], report["rejected"]) == (1, 0)

            url = f"http://127.0.0.1:{free_port()}"
            words += ["--node-data", str(tmp_path / "observer"), "--port", url.rpartition(":")[2]]
            # as a shell does for background jobs
            in_background = functools.partial(signal.signal, signal.SIGINT, signal.SIG_IGN)
            process = await asyncio.create_subprocess_exec(
                *CLI, *words, stdout=asyncio.subprocess.PIPE, preexec_fn=in_background
            )
            try:
                assert process.stdout is not None
                assert await process.stdout.readline()
                await client.submit(moves(actors, 3), wait=True)
                head = (await client.status())["head"]
                async with GatewayClient(url, token_file=tmp_path / "observer/token") as observer:

                    async def same_head() -> bool:
                        return bool((await observer.status())["head"] == head)

                    await until(same_head, "the observer has the new block")
                    assert (await anext(observer.events(head["height"])))["block_hash"] == head["block_hash"]
            finally:
                process.terminate()
                code = await process.wait()
            assert code == 130
