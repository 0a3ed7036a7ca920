"""Combine the files of the web page into one HTML document, so that a browser needs a single request.

A browser finds the imports of a module only after it has loaded that module, and opens at most six connections. Fifty
files would therefore cost fifteen round trips. One document also cannot mix the files of two releases, even if their
gateways share an address.

Each module becomes a function that returns its exports. This supports only the syntax that the page uses: named
imports without cycles, exported constants, functions and classes, and a top-level ``await`` in the scripts that the
document names. Comments and most white space are dropped, because they would cost another round trip of TCP's slow
start. A template literal must therefore not span lines, and every statement must end with a semicolon.
"""

from __future__ import annotations

import base64
import hashlib
import re
from collections.abc import Mapping

from agentworld_core.dataclass import dataclass
from agentworld_node.api.page_names import shorten_names

_NODEJS_MODULE = "environment.js"
"""The functions of this module find nothing in a browser, so they are replaced by ones that return null."""
_STYLE_TAG = re.compile(r'<link rel="stylesheet" href="page/([\w.]+)">\n')
_SCRIPT_TAG = re.compile(r'<script type="module" src="page/([\w.]+)"></script>\n')
_COMMENT_OR_INDENT = re.compile(r"^ *(?://.*\n|/\*(?s:.*?)\*/\n?)?", re.MULTILINE)
# The first group matches text that must stay as it is. Only a parser could find the end of a template or a regular
# expression, so that group extends to the last character on the line that could be one.
_LITERAL = r"""("(?:\\.|[^"\\\n])*"|[`'/](?:.*["`'/])?)"""
_TRAILING_COMMENT = re.compile(
    r"""^(?=.* // )((?:[^"`'\n]|"(?:\\.|[^"\\\n])*"|`[^`\n]*`)*?[;,{]) // .*""", re.MULTILINE
)
_SCRIPT_SPACE = re.compile(_LITERAL + r"| *([;,{}(\[?:])\s*| *([=)\]<>|&*!]|(?<=[\w)\]] )[-+](?= [\w(])) *")
_STYLE_SPACE = re.compile(_LITERAL + r"|\s*([;,{}])\s*|(:) ")
_IMPORT = re.compile(r'^(import|export) \{([^}]*)\} from "\./(\w+\.js)";$', re.MULTILINE)
_EXPORT = re.compile(r"^export ((?:const|class|(?:async )?function\*?) ([\w$]+))", re.MULTILINE)
_UNSUPPORTED_SYNTAX = re.compile(r"^(?:import|export) .*", re.MULTILINE)
_END_OF_ELEMENT = re.compile(r"</script|</style|<!--", re.IGNORECASE)


@dataclass(frozen=True, kw_only=True)
class Bundle:
    """An HTML document, and the sources by which a Content-Security-Policy allows its inline script and styles."""

    html: str
    script_source: str
    style_source: str


def build_bundle(files: Mapping[str, str]) -> Bundle:
    """Inline the style sheets and the modules that ``index.html`` names. Raises ValueError for unsupported syntax."""
    html = files["index.html"]
    style = "".join(_strip_comments(files[name]) for name in _STYLE_TAG.findall(html))
    style = _STYLE_SPACE.sub(r"\1\2\3", style)
    linker = _Linker(files)
    for name in _SCRIPT_TAG.findall(html):
        linker.add(name, is_entry_point=True)
    script = shorten_names("".join(linker.parts))
    if found := _END_OF_ELEMENT.search(style + script):
        raise ValueError(f"a file of the web page contains {found[0]}, which cannot be inlined; split that text")
    head, rest = _SCRIPT_TAG.sub("", _STYLE_TAG.sub("", html)).split("</head>")
    return Bundle(
        html=f'{head}<style>{style}</style>\n<script type="module">{script}</script>\n</head>{rest}',
        script_source=_hash_source(script),
        style_source=_hash_source(style),
    )


class _Linker:
    """Collects the code of modules in ``parts``, in the order in which a browser would run them."""

    def __init__(self, files: Mapping[str, str]):
        self.parts: list[str] = []
        self._files = files
        self._exports: dict[str, list[str]] = {}

    def add(self, name: str, *, is_entry_point: bool = False) -> None:
        """Append a module after the modules that it imports, unless it has been added before."""
        if name in self._exports:
            return
        self._exports[name] = []
        code = _strip_comments(self._files[name])
        if name == _NODEJS_MODULE:
            code = "".join(f"export const {export} = () => null;\n" for _, export in _EXPORT.findall(code))
        if any(line.count("`") % 2 for line in code.splitlines()):
            raise ValueError(f"{name} has a template literal that spans lines; join its lines with +")
        imports = []
        exports = {export: export for _, export in _EXPORT.findall(code)}  # name -> expression
        for keyword, bindings, source in _IMPORT.findall(code):
            self.add(source)
            names = [binding.split()[0] for binding in bindings.split(",") if binding.strip()]
            if missing := [imported for imported in names if imported not in self._exports[source]]:
                raise ValueError(f"{name} imports {missing[0]}, but {source} does not export it, or imports {name}")
            if keyword == "import":
                imports.append(f"const {{{bindings.replace(' as ', ': ')}}} = {_variable_of(source)};\n")
            else:
                exports |= {export: f"{_variable_of(source)}.{export}" for export in names}
        code = _EXPORT.sub(r"\1", _IMPORT.sub("", code))
        if found := _UNSUPPORTED_SYNTAX.search(code):
            raise ValueError(f"{name} has the unsupported statement `{found[0]}`; use named imports and exports")
        body = _SCRIPT_SPACE.sub(r"\1\2\3", "".join(imports) + code)
        if is_entry_point:
            self.parts.append(f"// {name}\n(async () => {{\n{body}}})();\n")
        else:
            fields = ",".join(key if key == value else f"{key}:{value}" for key, value in exports.items())
            self.parts.append(f"const {_variable_of(name)}=(()=>{{{body}return{{{fields}}};}})();\n")
            self._exports[name] = list(exports)


def _variable_of(name: str) -> str:
    return f"${name.replace('.', '_')}"


def _strip_comments(code: str) -> str:
    return _TRAILING_COMMENT.sub(r"\1", _COMMENT_OR_INDENT.sub("", code))


def _hash_source(text: str) -> str:
    return f"'sha256-{base64.b64encode(hashlib.sha256(text.encode()).digest()).decode()}'"
