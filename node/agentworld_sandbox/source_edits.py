"""Edit Python source at the positions of its syntax nodes, and keep the remaining text as it is."""

from __future__ import annotations

import ast
import io
import re
import tokenize
import unicodedata

# Plain text is taken in one piece, which saves memory.
STRING_OR_COMMENT = re.compile(
    rb"""(\b[a-zA-Z]{1,2})?(\"{3}|'{3}|"|')((?:[^\\"']++|\\.|(?!\2).)*)\2|\#[^\n]*""", re.DOTALL
)
_ESCAPE = re.compile(rb"\\(?:N\{([^}]*)\}|.)", re.DOTALL)


class Edits:
    """A list of edits to source code, addressed by byte offsets into the original and applied together.

    Comments are always removed, because a module's source is public. They are also blanked out in the working copy, so
    that a search for a token does not find it in a comment.
    """

    def __init__(self, text: bytes) -> None:
        self._line_offsets = [0]
        for line in text.split(b"\n"):
            self._line_offsets.append(self._line_offsets[-1] + len(line) + 1)
        self._edits: list[tuple[int, int, int, bytes]] = []
        for token in tokenize.generate_tokens(io.StringIO(text.decode()).readline):
            if token.type == tokenize.COMMENT:  # a comment extends to the end of its line
                size, end = len(token.string.encode()), self._line_offsets[token.start[0]] - 1
                self.insert(end - size, b"", replaces=size)
                text = text[: end - size] + b" " * size + text[end:]
        self._text = text
        for match in STRING_OR_COMMENT.finditer(text):
            if match[2] and not set((match[1] or b"").lower()) & set(b"rb"):
                self._replace_named_escapes(match.start(3), match[3])

    def _replace_named_escapes(self, start: int, text: bytes) -> None:
        """Replace named escapes in a string literal, such as the one for ``DEGREE SIGN``, with their code points."""
        for escape in _ESCAPE.finditer(text):
            if escape[1]:
                number = f"\\U{ord(unicodedata.lookup(escape[1].decode())):08x}"
                self.insert(start + escape.start(), number.encode(), replaces=len(escape[0]))

    def start(self, node: ast.expr | ast.stmt | ast.arg | ast.keyword) -> int:
        """Return the byte offset at which a node starts."""
        return self._line_offsets[node.lineno - 1] + node.col_offset

    def end(self, node: ast.expr | ast.stmt | ast.arg | ast.keyword) -> int:
        """Return the byte offset just after a node."""
        return self._line_offsets[(node.end_lineno or node.lineno) - 1] + (node.end_col_offset or 0)

    def insert(self, offset: int, new: bytes, *, replaces: int = 0) -> None:
        """Insert text at an offset, replacing ``replaces`` bytes. Insertions at the same offset keep their order."""
        self._edits.append((offset, len(self._edits) + 1, replaces, new))

    def insert_closing(self, offset: int, new: bytes) -> None:
        """Insert closing text at an offset. At the same offset, later insertions come first, so that brackets nest."""
        self._edits.append((offset, -len(self._edits) - 1, 0, new))

    def add_argument(self, call: ast.Call, new: bytes) -> None:
        """Append an argument to a call."""
        last = max(
            [self.end(argument) for argument in (*call.args, *(keyword.value for keyword in call.keywords))], default=0
        )
        end = self.end(call) - 1
        self.insert_closing(end, new if b"," in self._text[last:end] else b", " + new)

    def find_before(self, offset: int, token: bytes) -> int:
        """Return the offset of the last occurrence of ``token`` before ``offset``."""
        return self._text.rindex(token, 0, offset)

    def find_after(self, offset: int, token: bytes) -> int:
        """Return the offset of the first occurrence of ``token`` at or after ``offset``."""
        return self._text.index(token, offset)

    def apply(self) -> bytes:
        """Apply all edits, and return the new source."""
        parts, last = [], 0
        for offset, _, replaces, new in sorted(self._edits):
            if offset < last:  # this edit is inside a range that was replaced
                continue
            parts += [self._text[last:offset], new]
            last = offset + replaces
        return b"".join([*parts, self._text[last:]])
