"""The help of every command is complete, its examples are valid, and the reference page covers it."""

import re
import shlex
from typing import Any

import pytest
import typer
from typer.testing import CliRunner

from agentworld_cli.app import app
from agentworld_cli.registry import SUMMARIES, UNLISTED
from agentworld_cli.stored_help import find_help
from reference import cli


@pytest.fixture
def commands() -> dict[str, Any]:
    root, plugin_root = cli.load_programs()
    return dict([*cli.walk("agentworld", root), *cli.walk("kubectl agentworld", plugin_root)])


def test_every_command_and_parameter_has_help(commands):
    for path, command in commands.items():
        summary = command.help.partition("\n\n")[0]
        assert (summary.endswith("."), "\n" in summary) == (True, False), path
        assert [param.name for param in command.params if not param.help] == [], path


def test_top_level_help_starts_with_dev_and_names_all_commands_but_the_duplicates():
    text = CliRunner().invoke(app, ["--help"]).stdout
    assert re.search(r"^  (\S+)", text, re.MULTILINE)[1] == "dev"
    assert SUMMARIES.keys() - set(re.findall(r"[\w-]+", text)) == UNLISTED.keys()


@pytest.mark.parametrize("columns", [60, 200])
def test_stored_help_equals_the_help_of_each_command(commands, columns, monkeypatch):
    monkeypatch.setenv("COLUMNS", str(columns))
    for path, command in commands.items():
        program, _, words = path.partition("agentworld")
        program += "agentworld"
        context = typer.Context(command, info_name=path, **commands[program].context_settings)
        assert find_help(program, [*words.split(), "--help"]) == command.get_help(context), "run hack/generate-docs"


@pytest.mark.parametrize("words", [[], ["dev"], ["dev", "lake.py", "--help"], ["nothing", "-h"]])
def test_any_other_command_line_is_left_to_the_parser(words):
    assert find_help("agentworld", words) is None


def test_every_example_is_accepted_by_its_command(commands):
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


def test_examples_are_not_wrapped_in_a_narrow_terminal(commands):
    lines = CliRunner().invoke(app, ["observe", "--help"], terminal_width=50).stdout.splitlines()
    assert lines[-2:] == ["Examples:", f"  {commands['agentworld observe'].epilog}"]


def test_reference_has_a_section_for_every_command_and_no_broken_link(commands):
    page = cli.page()
    headings = re.findall(r"^#+ (.*)", page, re.MULTILINE)
    assert set(commands) <= set(headings)
    assert set(re.findall(r"\]\(#(.*?)\)", page)) <= {heading.lower().replace(" ", "-") for heading in headings}


def test_reference_does_not_depend_on_the_environment(monkeypatch):
    page = cli.page()
    for name in ("HOME", "XDG_DATA_HOME", "AGENTWORLD_DATA", "AGENTWORLD_GATEWAY", "COLUMNS"):
        monkeypatch.setenv(name, "40")
    assert cli.page() == page


def test_every_command_and_option_has_one_name_and_is_shown(commands):
    for path, command in commands.items():
        assert [name for name, item in getattr(command, "commands", {}).items() if item.hidden] == [], path
        for option in (param for param in command.params if param.param_type_name == "option"):
            long_names = [name for name in option.opts if name.startswith("--")]
            assert (len(long_names), option.hidden) == (1, False), (path, option.opts)
