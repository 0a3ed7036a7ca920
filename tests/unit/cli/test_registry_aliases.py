"""Aliases of commands and options: the released name keeps working, and the current name is the documented one."""

from __future__ import annotations

import re
from typing import Any

import pytest
import typer
from typer.testing import CliRunner

from agentworld_cli.app import app
from agentworld_cli.kubectl.commands import plugin
from agentworld_cli.registry import ALIASES
from tests.unit.cli.test_startup import python

COMMAND_ALIASES = [path for path, alias in ALIASES.items() if not alias.startswith("--")]
OPTION_ALIASES = [path for path in ALIASES if path not in COMMAND_ALIASES]


def split_path(path: str) -> tuple[typer.Typer, list[str], str]:
    """Split a key of ``ALIASES`` into the program, the words of the parent command, and the last word."""
    *parents, name = path.partition("agentworld ")[2].split()
    return plugin if path.startswith("kubectl") else app, parents, name


def find_command(program: typer.Typer, words: list[str]) -> Any:
    command: Any = typer.main.get_command(program)
    for word in words:
        command = command.commands[word]
    return command


def behavior_of(command: Any) -> object:
    """Return the function and the parameters of a command, or of each subcommand of a group."""
    if subcommands := getattr(command, "commands", None):
        return {name: behavior_of(item) for name, item in subcommands.items()}
    return command.callback.__wrapped__, [(item.opts, item.default) for item in command.params]


def help_of(program: typer.Typer, *words: str) -> str:
    result = CliRunner().invoke(program, [*words, "--help"], terminal_width=1000)
    assert result.exit_code == 0, result.output
    return result.stdout


@pytest.mark.parametrize("path", COMMAND_ALIASES)
def test_alias_runs_the_same_function_with_the_same_parameters(path: str) -> None:
    program, parents, name = split_path(path)
    current, alias = (find_command(program, [*parents, word]) for word in (name, ALIASES[path]))
    assert behavior_of(current) == behavior_of(alias)


@pytest.mark.parametrize("path", COMMAND_ALIASES)
def test_help_lists_only_the_current_name_and_mentions_the_alias(path: str) -> None:
    program, parents, name = split_path(path)
    listed = re.findall(r"(?:^  |  (?=[\w-]+,)|, )([\w-]+)(?=,|  |$)", help_of(program, *parents), re.MULTILINE)
    assert name in listed
    assert ALIASES[path] not in listed
    for word in (name, ALIASES[path]):
        assert f"also available as `{path.removesuffix(name)}{ALIASES[path]}`" in help_of(program, *parents, word)


@pytest.mark.parametrize("path", COMMAND_ALIASES)
def test_completion_offers_only_the_current_name(path: str) -> None:
    program, parents, name = split_path(path)
    group = find_command(program, parents)
    offered = [item.value for item in group.shell_complete(typer.Context(group), "")]
    assert name in offered
    assert ALIASES[path] not in offered


@pytest.mark.parametrize("path", OPTION_ALIASES)
def test_option_alias_sets_the_same_parameter_and_is_mentioned_in_help(path: str) -> None:
    program, parents, name = split_path(path)
    command = find_command(program, parents)
    default, current, alias = (
        command.make_context("command", words, resilient_parsing=True).params
        for words in ([], [name, "7"], [ALIASES[path], "7"])
    )
    assert current == alias != default
    (line,) = [line for line in help_of(program, *parents).splitlines() if line.startswith(f"  {name} ")]
    assert f"Also available as {ALIASES[path]}." in line
    assert line.count(ALIASES[path]) == 1


@pytest.mark.slow
def test_alias_loads_its_module_and_gives_the_same_json_and_exit_code() -> None:
    current, alias = (
        python("-m", "agentworld_node", name, "aurora", "no-such.card", "-o", "json") for name in ("bootstrap", "found")
    )
    assert (current.returncode, current.stdout, current.stderr) == (alias.returncode, alias.stdout, alias.stderr)
    assert current.returncode == 1
    assert "no-such.card" in current.stdout + current.stderr
