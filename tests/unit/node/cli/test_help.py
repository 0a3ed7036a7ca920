"""The help of every command is complete, its examples are valid, and the reference page covers it."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from typing import Any

import pytest
import typer
from typer.testing import CliRunner

from agentworld_node.cli.app import app
from agentworld_node.cli.kubectl.commands import plugin
from reference import cli


def walk(path: str, command: Any) -> Iterator[tuple[str, Any]]:
    """Yield a command and all its documented subcommands, each with its full name."""
    yield path, command
    for name, item in getattr(command, "commands", {}).items():
        if not item.hidden:
            yield from walk(f"{path} {name}", item)


@pytest.fixture
def commands() -> dict[str, Any]:
    return dict(
        [*walk("agentworld", typer.main.get_group(app)), *walk("kubectl agentworld", typer.main.get_group(plugin))]
    )


def test_every_command_and_parameter_has_help(commands: dict[str, Any]) -> None:
    for path, command in commands.items():
        summary = command.help.partition("\n\n")[0]
        assert (summary.endswith("."), "\n" in summary) == (True, False), path
        assert [param.name for param in command.params if not param.help] == [], path


def test_every_example_is_accepted_by_its_command(commands: dict[str, Any]) -> None:
    examples = [
        (path, command, line)
        for path, command in commands.items()
        if command.epilog and not hasattr(command, "commands")
        for line in command.epilog.splitlines()
    ]
    assert examples
    for path, command, line in examples:
        assert f"{line} ".startswith(f"{path} ")
        words = shlex.split(line.removeprefix(path).partition(" > ")[0].replace("HASH", "0" * 64))
        command.make_context(path, words)  # This parses the arguments, and does not run the command.


def test_examples_are_not_wrapped_in_a_narrow_terminal(commands: dict[str, Any]) -> None:
    lines = CliRunner().invoke(app, ["observe", "--help"], terminal_width=50).stdout.splitlines()
    assert lines[-2:] == ["Examples:", f"  {commands['agentworld observe'].epilog}"]


def test_reference_has_a_section_for_every_command_and_no_broken_link(commands: dict[str, Any]) -> None:
    page = cli.page()
    headings = re.findall(r"^#+ (.*)", page, re.MULTILINE)
    assert set(commands) <= set(headings)
    assert set(re.findall(r"\]\(#(.*?)\)", page)) <= {heading.replace(" ", "-") for heading in headings}


def test_reference_does_not_depend_on_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    page = cli.page()
    for name in ("HOME", "XDG_DATA_HOME", "AGENTWORLD_DATA", "AGENTWORLD_GATEWAY", "COLUMNS"):
        monkeypatch.setenv(name, "40")
    assert cli.page() == page
