"""The nodes of a local world are forks of one server. They share its imports, and no secret."""

import os
import re
import signal
from collections.abc import Iterator
from mmap import PAGESIZE
from pathlib import Path

import psutil
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from agentworld_supervisor.lockfile import find_supervisor
from agentworld_supervisor.processes import start_time
from tests.integration.worlds import LocalWorld, agents, registrations, world
from tests.prerequisites import needs_linux
from tests.waiting import until

pytestmark = needs_linux("the memory of other processes in /proc")


def read_memory(pid: int) -> Iterator[bytes]:
    """Yield the writable pages that a process uses. Most pages of its threads' stacks have never been touched."""
    with open(f"/proc/{pid}/mem", "rb") as memory, open(f"/proc/{pid}/pagemap", "rb") as pagemap:
        for first, last in re.findall(r"^(\w+)-(\w+) rw", Path(f"/proc/{pid}/maps").read_text(), re.MULTILINE):
            start, end = int(first, 16) // PAGESIZE, int(last, 16) // PAGESIZE
            # A page has an entry of 8 bytes, whose two highest bits say that it is present or swapped out.
            flags = os.pread(pagemap.fileno(), (end - start) * 8, start * 8)[7::8]
            for pages in re.finditer(rb"[\x40-\xff]+", flags):
                yield os.pread(memory.fileno(), len(pages[0]) * PAGESIZE, (start + pages.start()) * PAGESIZE)


def find_keys(process: psutil.Process, key_files: list[Path]) -> set[bytes]:
    """Return the content of the key files whose key is in the memory of a process, as raw bytes or as text."""
    texts = {path.read_bytes() for path in key_files}
    forms = {text: (load_pem_private_key(text, None).private_bytes_raw(), text.splitlines()[1]) for text in texts}
    process.suspend()  # otherwise a region may be unmapped while it is read
    try:
        return {text for region in read_memory(process.pid) for text in texts if any(f in region for f in forms[text])}
    finally:
        process.resume()


def assert_own_keys_only(local: LocalWorld) -> psutil.Process:
    """Check the title and the memory of each node and of their server, and return the server."""
    key_files = list(local.data.rglob("*.pem"))
    nodes = {name: psutil.Process(pid) for name, pid in local.note_processes().items()}
    assert len(nodes) == 2
    supervisor = psutil.Process(find_supervisor(local.data).pid)
    assert find_keys(supervisor, key_files) > {path.read_bytes() for path in local.data.glob("nodes/*/keys/*.pem")}
    for name, node in nodes.items():
        folder = local.data / "nodes" / name
        assert " ".join(node.cmdline()).startswith(f"agentworld {name}: node --config {folder}/config.json")
        assert os.getsid(node.pid) == node.pid
        assert find_keys(node, key_files) == {path.read_bytes() for path in folder.rglob("*.pem")}
    (server,) = {node.parent() for node in nodes.values()}
    assert server.parent() == supervisor
    assert find_keys(server, key_files) == set()
    assert (server.num_threads(), " ".join(server.cmdline()).strip()) == (1, "agentworld fork server")
    return server


async def test_nodes_have_their_own_titles_and_keys_and_end_with_the_server_or_the_supervisor(tmp_path):
    temporary = tmp_path / ("long" * 40)
    temporary.mkdir()
    manifest = world(2, gateway={"replicas": 0})
    async with LocalWorld(tmp_path, manifest, environment={"TMPDIR": str(temporary)}) as local:
        await local.up()
        server = assert_own_keys_only(local)

        # The supervisor holds all keys by now, and needs a new server.
        server.send_signal(signal.SIGKILL)
        await local.when(lambda state: all(node.restarts for node in state.nodes), "all nodes have restarted")
        await local.settled()
        async with local.client() as client:
            await client.submit(registrations(agents(1)), wait=True)
        server = assert_own_keys_only(local)
        log = (local.data / "supervisor.log").read_text()
        assert "node aurora-0 stopped, because its fork server was killed" in log
        assert "new interpreter" not in log

        pids = [server.pid, *local.note_processes().values()]
        local.kill_supervisor()
        await until(lambda: all(start_time(pid) is None for pid in pids), "the server and the nodes have exited")
        assert list(temporary.iterdir()) == []
