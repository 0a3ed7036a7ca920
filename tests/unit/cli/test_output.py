import io
import re
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest
from rich.console import Console
from rich.text import Text

from agentworld_cli import output
from agentworld_cli.formats import Output
from agentworld_cli.live_text import LiveText
from agentworld_cli.suggestions import format_command
from agentworld_core.errors import AgentWorldError
from agentworld_core.text_pairs import shorten_pair

pytestmark = pytest.mark.quick


def test_values_are_not_wrapped_or_truncated_in_a_narrow_terminal(monkeypatch):
    written = io.StringIO()
    narrow = Console(file=written, width=20, soft_wrap=True, force_terminal=True, color_system=None)
    monkeypatch.setattr(output, "console", narrow)
    output.print_pairs("World", [("genesis", "a" * 64)])
    output.print_rows(["Action", "Outcome"], [["b" * 64, "[red] is no markup"], ["c", None]])
    assert written.getvalue().splitlines() == [
        "World",
        "genesis  " + "a" * 64,
        "Action" + " " * 60 + "Outcome",
        "b" * 64 + "  [red] is no markup",
        "c" + " " * 65 + "-",
    ]


@pytest.mark.slow
def test_long_cell_does_not_widen_its_column():
    rows = output.rows_text(["Key", "What", "Height"], [["a", "x" * 400, 1], ["b", "moved", 2]]).plain.splitlines()
    assert rows == ["Key  What   Height", f"a    {'x' * 400}  1", "b    moved  2"]


EXACT_TEXTS = [
    "F4:28:FD:CD:EC:AB:" + ":".join(["0A"] * 26),
    "0123456789abcdef" * 4,
    "https://[fe80::a:b:100:1]:8443/invite/x-y_z/#token=" + "eyJ-a.b" * 30,
    "/home/ada/[old]/worlds/[/]/a\\[b]/:smile:/aurora",
    "agentworld submit speak 'text=[bold]hi :a: there' --gateway http://[::1]:8080 --key /keys/世界世界世界/ada.pem",
]
STYLE_CODES = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")
SOURCES = sorted(Path(output.__file__).parent.rglob("*.py"))


@pytest.fixture(params=[40, 80, None], ids=["40 columns", "80 columns", "pipe"])
def screen(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> io.StringIO:
    """Connect the real consoles to a terminal of some width, or to a pipe."""
    written = io.StringIO()
    for console in (output.console, output.errors):
        monkeypatch.setattr(console, "_file", written)
        monkeypatch.setattr(console, "_width", request.param or output.PIPE_WIDTH)
        monkeypatch.setattr(console, "_height", 100)
        monkeypatch.setattr(console, "_force_terminal", bool(request.param))
        monkeypatch.setattr(console, "_environ", {"TERM": "xterm"})
        monkeypatch.setattr(console, "is_interactive", bool(request.param))
    return written


def show_live(*texts: str) -> None:
    with LiveText(output.console) as live:
        for text in texts:
            live.show(Text(text, "bold"))
            live.refresh()


PRINTERS: dict[str, Callable[[str], object]] = {
    "standard output": lambda text: output.console.print(f"see {text} here"),
    "standard error": lambda text: output.errors.print(f"see {text} here"),
    "label": lambda text: output.console.print(output.labeled("note", "yellow", text)),
    "title": lambda text: output.print_pairs(text, []),
    "pair": lambda text: output.print_pairs("World", [("value", text)]),
    "cell": lambda text: output.print_rows(["A", "B"], [[text, 1]]),
    "no rows": lambda text: output.print_rows(["A"], [], empty=text),
    "warning": output.print_warning,
    "live view": show_live,
}


@pytest.mark.slow
@pytest.mark.parametrize("printer", PRINTERS)
def test_text_for_pasting_is_printed_exactly(screen, printer):
    for text in EXACT_TEXTS:
        PRINTERS[printer](text)
        assert text in STYLE_CODES.sub("", screen.getvalue())


def test_the_remedy_of_an_error_is_printed_exactly(screen):
    for text in (text for text in EXACT_TEXTS if "#token=" not in text):
        output.print_error(AgentWorldError("failed", remedy=text), Output.table)
        assert text in STYLE_CODES.sub("", screen.getvalue())


@pytest.mark.parametrize("screen", [40], indirect=True)
def test_a_live_view_erases_every_row_that_the_terminal_has_wrapped(screen):
    show_live(f"{'a' * 81}\n\n{'b' * 40}\nc", "next")
    assert f"{'a' * 81}\n\n{'b' * 40}\nc" in STYLE_CODES.sub("", screen.getvalue())
    assert screen.getvalue().count("\x1b[1A") == 5


def test_no_command_goes_around_the_consoles():
    """rich's other renderables wrap or truncate, and its markup would now be printed as it is."""
    allowed = {
        "output.py": {"rich.console"},
        "progress.py": {"rich.progress"},
        "live_text.py": {"rich.cells", "rich.console", "rich.live", "rich.segment", "rich.style"},
    }
    for path in SOURCES:
        source = path.read_text()
        imported = set(re.findall(r"^\s*(?:from|import) (rich\b[\w.]*)", source, re.MULTILINE))
        assert imported <= {"rich.text", "rich.filesize", *allowed.get(path.name, ())}, path
        assert not re.findall(r"\[/\]|from_markup|(?:markup|emoji|highlight)=True|soft_wrap=False", source), path


def test_a_line_break_in_a_key_forges_no_row(screen):
    output.print_rows(["Key\n", "Value"], [["a\nadmin", 1], [Text("b\r\n\tc"), 2]])
    output.print_pairs("row/a\nb", [("c\nheight", "d\u2028e")])
    assert [line.split() for line in STYLE_CODES.sub("", screen.getvalue()).splitlines()] == [
        [r"Key\n", "Value"],
        [r"a\nadmin", "1"],
        [r"b\r\n\tc", "2"],
        [r"row/a\nb"],
        [r"c\nheight", r"d\u2028e"],
    ]


@pytest.mark.parametrize("key", ["a\nb", "it's\ta\\n", "\x1b[2Jé0", "\u202eab", "$HOME `x` 'y'", ""])
def test_a_suggested_command_passes_the_real_key(key):
    command = format_command("--after", key)
    assert command.isprintable()
    script = f'agentworld() {{ printf %s "$2"; }}; {command}'
    assert subprocess.run(["bash", "-c", script], capture_output=True, check=True).stdout == key.encode()


@pytest.mark.parametrize("word", ["0123456789abcdef" * 4, EXACT_TEXTS[0], "https://a.example:8443/invite/x-y_z/"])
def test_a_shortened_value_has_a_hash_or_link_whole_or_not_at_all(word):
    for padding in range(60):
        start = "- " * padding
        one, other = f"{start}{word} one {'and more ' * 20}", f"{start}{word} other {'and more ' * 20}"
        pair = shorten_pair(one, other, limit=48)
        assert pair[0] != pair[1]
        for shown in (output.value_text(one, limit=48), *pair):
            assert shown.endswith("…")
            assert word in shown or set(shown.replace("…", " ").split()) <= {"-"}
