"""Let a small language model play in a world through MCP: ``TOKEN=… python play.py ADDRESS [SECONDS] [MODEL]``.

Requires ``pip install mcp torch transformers``, but not agent-world. The whole prompt comes from the MCP server.
"""

from __future__ import annotations

import asyncio
import json
import os
import re
import sys
import time
from typing import Any

import httpx2
import torch
from mcp import Client
from mcp.client.streamable_http import streamable_http_client
from transformers import AutoModelForCausalLM, AutoTokenizer

SMALL = "HuggingFaceTB/SmolLM2-135M-Instruct"


class Model:
    """A model too small for tool calling. Decoding is constrained to the tool schemas and strings in the prompt."""

    def __init__(self, name: str):
        self._tokens = AutoTokenizer.from_pretrained(name)
        self._model = AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32).eval()
        self._dice = torch.Generator().manual_seed(1)

    def decide(self, system: str, seen: str, tools: list[Any]) -> tuple[str, dict[str, Any]]:
        """Choose a tool, and return its name and arguments."""
        chat = [{"role": "system", "content": system}, {"role": "user", "content": seen}]
        self._past, self._words = None, re.findall(r'"([\w -]+)"(?!:)', seen)
        self._read(self._tokens.apply_chat_template(chat, tokenize=False, add_generation_prompt=True) + 'I call "')
        tool = self._choose({tool.name: tool for tool in tools}, '"')
        given = {}
        for name in tool.input_schema.get("required", ()):
            self._read(f' with "{name}":')
            given[name] = self._value(tool.input_schema["properties"][name])
        return tool.name, given

    def _value(self, schema: dict[str, Any]) -> Any:
        if "enum" in schema:
            return self._choose({f" {json.dumps(one)}": one for one in schema["enum"]}, ",")
        if schema.get("type") == "integer":
            least = max(schema.get("minimum", 0), 0)
            numbers = range(least, min(schema.get("maximum", least + 99), least + 99) + 1)
            return self._choose({f" {number}": number for number in numbers}, ",")
        if schema.get("type") == "array":
            return [self._value(schema.get("items", {})) for _ in range(schema.get("minItems", 1))]
        return self._choose({f' "{word}': word for word in self._words}, '"')

    def _choose(self, choices: dict[str, Any], end: str) -> Any:
        """Sample one of the choices token by token, allowing only tokens that continue a remaining choice."""
        left = {words: self._ids(words) + self._ids(end) for words in choices}
        while len(left) > 1:
            allowed = sorted({ids[0] for ids in left.values()})
            token = allowed[torch.multinomial(self._next[allowed].softmax(0), 1, generator=self._dice)]
            left = {words: ids[1:] for words, ids in left.items() if ids[0] == token}
            self._read([token])
        ((words, rest),) = left.items()
        self._read(rest)
        return choices[words]

    def _ids(self, text: str) -> list[int]:
        return self._tokens(text, add_special_tokens=False)["input_ids"]

    @torch.inference_mode()
    def _read(self, text: str | list[int]) -> None:
        if ids := self._ids(text) if isinstance(text, str) else text:
            out = self._model(torch.tensor([ids]), past_key_values=self._past, use_cache=True, logits_to_keep=1)
            self._past, self._next = out.past_key_values, out.logits[0, -1]


async def main(address: str, seconds: str = "180", name: str = SMALL) -> None:
    """Alternate between observing the world and acting, and print the result of each action."""
    model, tried, answers = Model(name), set(), []
    headers = {"Authorization": f"Bearer {os.environ['TOKEN']}"}
    async with (
        httpx2.AsyncClient(headers=headers, timeout=60) as http,
        Client(streamable_http_client(address, http_client=http)) as client,
    ):
        end = time.monotonic() + float(seconds)
        while time.monotonic() < end:
            # A small model would repeat one action forever, so it must try every tool before it can reuse one.
            tools = [tool for tool in (await client.list_tools()).tools if tool.name not in ("look", "wait")]
            tried = tried if any(tool.name not in tried for tool in tools) else set()
            tools = [tool for tool in tools if tool.name not in tried]
            menu = "".join(f'\n"{tool.name}": {tool.description}' for tool in tools)
            look = (await client.call_tool("look")).content[0].text
            seen = "\n".join([*answers[-4:], look, f"Tools:{menu}"])
            tool, given = await asyncio.to_thread(model.decide, client.instructions, seen, tools)
            answer = (await client.call_tool(tool, given)).content[0].text
            tried.add(tool)
            answers.append(answer[:120])
            print(f"{tool} {json.dumps(given)}\n  {answer.splitlines()[-1][:110]}", flush=True)


if __name__ == "__main__":
    if len(sys.argv) < 2 or "TOKEN" not in os.environ:
        sys.exit(__doc__)
    asyncio.run(main(*sys.argv[1:]))
