"""Serve the static files of the web page that shows a world, with strict security headers."""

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
    # The page can load and run only its own files. Trusted Types prevent any string from being parsed as HTML.
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; "
    "img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
    "require-trusted-types-for 'script'; trusted-types 'none'",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
}


def page_file(node: Node, name: str) -> web.Response:
    """Return a file of the web page. A storage-only node, which has no world state, returns a short notice instead.

    Raises NotFound if the page is disabled or has no such file.
    """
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
        # The page's time controls call the local supervisor, whose port changes with each start.
    ):
        policy = _HEADERS["Content-Security-Policy"]
        response.headers["Content-Security-Policy"] = policy.replace("connect-src 'self'", _WITH_SUPERVISOR)
    response.enable_compression()  # if the client accepts it; this cuts the size to a third
    return response


@cache
def _files() -> dict[str, bytes]:
    return {file.name: file.read_bytes() for file in FOLDER.iterdir() if file.suffix in _KINDS}
