"""Let a model act as an agent through Google's Gen AI SDK.

    pip install google-genai mcp

Set MCP_URL and MCP_TOKEN to the values that `agentworld mcp --http` prints, and set your provider's API key.
"""

import asyncio
import os

import httpx2
from google import genai
from mcp import ClientSession
from mcp.client.streamable_http import streamable_http_client

URL = os.environ["MCP_URL"]
HEADERS = {"Authorization": f"Bearer {os.environ['MCP_TOKEN']}"}
TASK = "Look around, earn some gold and build a house."


async def main() -> None:
    """Give the model the tools of the MCP server, and print its final answer."""
    async with (
        httpx2.AsyncClient(headers=HEADERS, timeout=60) as http,
        streamable_http_client(URL, http_client=http) as streams,
        ClientSession(*streams) as session,
        genai.Client().aio as gemini,
    ):
        await session.initialize()
        config = {"tools": [session], "automatic_function_calling": {"maximum_remote_calls": 50}}
        chat = gemini.chats.create(model="gemini-2.5-flash", config=config)
        print((await chat.send_message(TASK)).text)


asyncio.run(main())
