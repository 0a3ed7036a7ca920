"""A MkDocs hook for links that leave docs/, such as links to examples and source files.

The pages use relative links, so that they work when they are read in the repository. The site contains only docs/, so
these links would be dead there. They point to ``repo_url`` instead if it is set, and otherwise show the file's path.
"""

from __future__ import annotations

import logging
import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.pages import Page

# Code is matched too, so that text such as `table[key](argument)` in an example is not taken for a link.
_CODE_OR_LINK = re.compile(
    r"```.*?```|`[^`\n]*`|\[(?P<text>[^\[\]]+)\]\((?P<target>\.\./[^)#\s]+)(?P<anchor>#[^)\s]*)?\)", re.DOTALL
)

log = logging.getLogger("mkdocs.hooks.site_links")


def on_page_markdown(markdown: str, *, page: Page, config: MkDocsConfig, **_unused: object) -> str:
    """Return the Markdown of a page with its links to other parts of the repository replaced."""
    docs_dir = Path(config.docs_dir).resolve()

    def replace(match: re.Match[str]) -> str:
        if match["target"] is None:
            return match[0]
        target = ((docs_dir / page.file.src_uri).parent / match["target"]).resolve()
        if target.is_relative_to(docs_dir):
            return match[0]
        if not target.exists():
            log.warning("%s links to %s, which does not exist", page.file.src_uri, match["target"])
            return match[0]
        path = target.relative_to(docs_dir.parent).as_posix()
        if config.repo_url:
            return f"[{match['text']}]({config.repo_url.rstrip('/')}/blob/main/{path}{match['anchor'] or ''})"
        return f"`{path}`" if path.endswith(match["text"].strip("`")) else f"{match['text']} (`{path}`)"

    return _CODE_OR_LINK.sub(replace, markdown)
