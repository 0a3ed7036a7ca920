"""Text that is redrawn in place, and whose long lines the terminal wraps.

rich erases a live display row by row, so it must know how many rows the text takes. Its own wrapping would put line
breaks into hashes, addresses and commands, which a user would then copy. The text is therefore divided into rows for
rich to count, and the line breaks between the rows of one line are dropped before they reach the terminal.
"""

from __future__ import annotations

from itertools import accumulate

from rich.cells import chop_cells
from rich.console import Console, ConsoleOptions, ConsoleRenderable, RenderResult
from rich.live import Live
from rich.segment import Segment
from rich.style import Style
from rich.text import Text

_CONTINUED = Segment("", Style(meta={"continued": True}))
"""Ends a row whose line continues in the next row."""


class LiveText(Live):
    """A live display of one text."""

    def __init__(self, console: Console):
        super().__init__(console=console, refresh_per_second=4)

    def show(self, text: Text) -> None:
        """Replace the text."""
        self.update(_Rows(text))

    def process_renderables(self, renderables: list[ConsoleRenderable]) -> list[ConsoleRenderable]:
        """Return the renderables that rich writes at each redraw, with the rows of each line joined again."""
        return [_JoinedRows(item) for item in super().process_renderables(renderables)]


class _Rows:
    def __init__(self, text: Text):
        self._text = text

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        for line in self._text.split(allow_blank=True):
            line.expand_tabs()
            row_ends = [*accumulate(map(len, chop_cells(line.plain, options.max_width)))]
            for number, row in enumerate(line.divide(row_ends[:-1])):
                if number:
                    yield from (_CONTINUED, Segment.line())
                yield from Segment.apply_style(row.render(console), console.get_style(row.style))
            yield Segment.line()


class _JoinedRows:
    def __init__(self, renderable: ConsoleRenderable):
        self._renderable = renderable

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        is_continued = False
        for segment in console.render(self._renderable, options):
            if not (is_continued and segment.text == "\n"):
                yield segment
            is_continued = segment == _CONTINUED
