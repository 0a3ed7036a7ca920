"""Serve the static files of the web page that shows a world, with strict security headers."""

from __future__ import annotations

from functools import cache
from pathlib import Path

from aiohttp import web

from agentworld_core.errors import NotFound
from agentworld_node.node import Node

PAGE_DIR = Path(__file__).parents[1] / "page"
_MEDIA_TYPES = {".html": "text/html", ".css": "text/css", ".js": "text/javascript"}
_CONNECT_SRC_WITH_SUPERVISOR = "connect-src 'self' http://127.0.0.1:*/v1/time"
_SECURITY_HEADERS = {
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
        notice = f"{config.node_id} is not a gateway of the world {config.world_id}. Its roles are:"
        return web.Response(text=f"{notice} {', '.join(config.roles)}. Only gateways serve the web UI.\n")
    if not node.settings_file.content.gateway.page:
        raise NotFound(
            "the web UI is disabled for this world", field="path", remedy="set spec.gateway.page of the World to true"
        )
    content = _load_files().get(name)
    if content is None:
        raise NotFound("is not a file of the web UI", field="name", value=name)
    response = web.Response(
        body=content, content_type=_MEDIA_TYPES[Path(name).suffix], charset="utf-8", headers=_SECURITY_HEADERS
    )
    if (
        node.time_control.state.control
        # The page's time controls call the local supervisor, whose port changes with each start.
    ):
        policy = _SECURITY_HEADERS["Content-Security-Policy"]
        response.headers["Content-Security-Policy"] = policy.replace("connect-src 'self'", _CONNECT_SRC_WITH_SUPERVISOR)
    response.enable_compression()  # if the client accepts it; this cuts the size to a third
    return response


@cache
def _load_files() -> dict[str, bytes]:
    return {file.name: file.read_bytes() for file in PAGE_DIR.iterdir() if file.suffix in _MEDIA_TYPES}
