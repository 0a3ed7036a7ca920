"""The page that shows a world in browsers: the files beside it, and what browsers are told about them."""

from __future__ import annotations

from functools import cache
from pathlib import Path

from aiohttp import web

from agentworld_core.errors import NotFound
from agentworld_node.node import Node

FOLDER = Path(__file__).parents[1] / "page"
_KINDS = {".html": "text/html", ".css": "text/css", ".js": "text/javascript"}
_WITH_SUPERVISOR = "connect-src 'self' http://127.0.0.1:*/v1/time"
_HEADERS = {
    # Nothing but these files runs or is loaded, and no text can become a part of the document.
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; "
    "img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
    "require-trusted-types-for 'script'; trusted-types 'none'",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
}


def page_file(node: Node, name: str) -> web.Response:
    """Returns a file of the page; a node without a state says what it is instead."""
    config = node.config
    if config.only_stores:
        says = f"{config.node_id} is no gateway of the world {config.world_id}: its roles are"
        return web.Response(text=f"{says} {', '.join(config.roles)}. The gateways show the world in a browser.\n")
    if not node.settings_file.content.gateway.page:
        raise NotFound("this world shows no page", field="path", remedy="set spec.gateway.page of the World to true")
    found = _files().get(name)
    if found is None:
        raise NotFound("the page has no such file", field="name", value=name)
    response = web.Response(body=found, content_type=_KINDS[Path(name).suffix], charset="utf-8", headers=_HEADERS)
    if (
        node.time_control.state.control
    ):  # the supervisor of this machine, which holds time, has another port at each start
        policy = _HEADERS["Content-Security-Policy"]
        response.headers["Content-Security-Policy"] = policy.replace("connect-src 'self'", _WITH_SUPERVISOR)
    response.enable_compression()  # for who accepts that: a third of the bytes
    return response


@cache
def _files() -> dict[str, bytes]:
    return {file.name: file.read_bytes() for file in FOLDER.iterdir() if file.suffix in _KINDS}
