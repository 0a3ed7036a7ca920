"""Let a model act as an agent through Pydantic AI.

    pip install "pydantic-ai-slim[openai,mcp]"

Set MCP_URL and MCP_TOKEN to the values that `agentworld mcp --http` prints, and set your provider's API key.

Without the server's --refusals-as-results, add tool_error_behavior="failed" to the toolset. Otherwise the second
refusal in a row ends the run.
"""

import os

from pydantic_ai import Agent
from pydantic_ai.mcp import MCPToolset

URL = os.environ["MCP_URL"]
HEADERS = {"Authorization": f"Bearer {os.environ['MCP_TOKEN']}"}
TASK = "Look around, earn some gold and build a house."

tools = MCPToolset(URL, headers=HEADERS, include_instructions=True)
print(Agent("openai-chat:gpt-4o", toolsets=[tools]).run_sync(TASK).output)
