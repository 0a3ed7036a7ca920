"""Serve the web page that shows a world, with strict security headers.

The page is sent as one document, which ``page_bundle`` builds. A browser caches it under the hash of its content, and
asks on each visit whether that version is still current. The single files are served too, for scripts that import them.
"""

from __future__ import annotations

import gzip
import hashlib
from functools import cache, lru_cache
from pathlib import Path

from aiohttp import web

from agentworld_core.dataclass import dataclass
from agentworld_core.errors import NotFound
from agentworld_node.api.page_bundle import Bundle, build_bundle
from agentworld_node.api.requests import accepts_gzip
from agentworld_node.node import Node

PAGE_DIR = Path(__file__).parents[1] / "page"
REALM_HEADER = "Agentworld-Realm"
_REALM_TAG = '<meta name="realm" content="{}">'
_MEDIA_TYPES = {".html": "text/html", ".css": "text/css", ".js": "text/javascript"}
# The page can load and run only its own files. Trusted Types prevent any string from being parsed as HTML.
_POLICY = (
    "default-src 'none'; script-src {scripts}; style-src {styles}; connect-src {connections}; "
    "img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
    "require-trusted-types-for 'script'; trusted-types 'none'"
)
_SELF = "'self'"
# The page's time controls call the local supervisor, whose port changes with each start.
_SELF_AND_SUPERVISOR = "'self' http://127.0.0.1:*/v1/time"
_HEADERS = {
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cache-Control": "no-cache",  # a cache may store the response, but must validate it before each use
    "Vary": "Accept-Encoding",
}


@dataclass(frozen=True, kw_only=True)
class _Resource:
    """The document or a single file, ready to be sent. ``version`` is the hash of its content and its policy."""

    media_type: str
    content: bytes
    compressed: bytes
    policy: str
    version: str


def page_response(request: web.Request, node: Node, *, name: str | None = None) -> web.Response:
    """Return the web page, or its file ``name``. A storage-only node, which has no world state, returns a notice.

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
    if name is not None and name not in _load_files():
        raise NotFound("is not a file of the web UI", field="name", value=name)
    realm = _realm_of(node) if name is None else ""
    resource = _build_resource(name, _SELF_AND_SUPERVISOR if node.time_control.state.control else _SELF, realm)
    # The tag is weak, because the compressed and the plain response share it.
    headers = {**_HEADERS, "Content-Security-Policy": resource.policy, "ETag": f'W/"{resource.version}"'}
    if realm:
        headers[REALM_HEADER] = realm
    if any(tag.value == resource.version for tag in request.if_none_match or ()):
        return web.Response(status=304, headers=headers)
    body = resource.content
    if accepts_gzip(request):
        body, headers["Content-Encoding"] = resource.compressed, "gzip"
    return web.Response(body=body, content_type=resource.media_type, charset="utf-8", headers=headers)


def _realm_of(node: Node) -> str:
    """Return the name under which the page stores its tokens. Each party of a world has tokens of its own."""
    owner = f"realm {node.ledger.genesis_hash} {node.settings_file.content.instance.party}"
    return hashlib.sha256(owner.encode()).hexdigest()[:16]


@cache
def _load_bundle() -> Bundle:
    return build_bundle(_load_files())


@lru_cache(maxsize=256)
def _build_resource(name: str | None, connections: str, realm: str) -> _Resource:
    if name is None:
        bundle = _load_bundle()
        text, media_type = bundle.html.replace(_REALM_TAG.format(""), _REALM_TAG.format(realm), 1), "text/html"
        scripts, styles = f"{_SELF} {bundle.script_source}", f"{_SELF} {bundle.style_source}"
    else:
        text, media_type = _load_files()[name], _MEDIA_TYPES[Path(name).suffix]
        scripts = styles = _SELF
    content, policy = text.encode(), _POLICY.format(scripts=scripts, styles=styles, connections=connections)
    return _Resource(
        media_type=media_type,
        content=content,
        compressed=gzip.compress(content, mtime=0),
        policy=policy,
        version=hashlib.sha256(policy.encode() + content).hexdigest()[:32],
    )


@cache
def _load_files() -> dict[str, str]:
    return {file.name: file.read_text("utf-8") for file in PAGE_DIR.iterdir() if file.suffix in _MEDIA_TYPES}
