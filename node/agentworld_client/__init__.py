"""Client library for agents, auditors and tools; needs agentworld_core and aiohttp only."""

import sys

from agentworld_client._moved import MovedModules

sys.meta_path.append(MovedModules())
