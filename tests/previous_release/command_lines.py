"""The command lines that the previous release shows, and the options of its CLI reference. None is executed here."""

from __future__ import annotations

import gc
import json
import re
import shlex
import sys
from collections import defaultdict
from collections.abc import Iterator
from functools import cache, partial
from importlib.metadata import entry_points
from typing import Any
from unittest import mock

from typer.core import TyperGroup

from tests.previous_release import manual
from tests.previous_release.manual import Block
from tests.previous_release.verdicts import Example

REFERENCE = "docs/reference/cli.md"
PROGRAM = re.compile(r"(?<![\w./=\"-])(?<!from )(?<!import )(?:kubectl )?agentworld(?= +[a-z-])")
"""Our programs as the first word of a command, and not as a part of a path or as the Python package."""
OPTION = re.compile(r"(?<![\w-])--?[a-zA-Z][\w-]*")
ROW = re.compile(r"^\| (?:`|<code>)(-[^|]*)(.*)", re.MULTILINE)


def split_command(line: str) -> list[str]:
    """Return the words of a line's first command. A command substitution becomes a variable."""
    line = re.sub(r"\$\([^()]*(\([^()]*\)[^()]*)*\)", "$OUTPUT", line)
    lexer = shlex.shlex(re.sub(r" 2>", " >", line), posix=True, punctuation_chars=True)
    lexer.whitespace_split = True
    words = []
    for word in lexer:
        if word and not word.strip(lexer.punctuation_chars):
            break
        words.append(word)
    return words


def read_shell(block: Block) -> str:
    """Return the text of a block in which commands can stand, with one command on each line."""
    code = block.code
    if block.language == "console":
        code = "\n".join(command for command, _ in manual.split_console(code))
    code = re.sub(r"\n +(?=--\w)", " ", code) if block.language == "yaml" else code
    return re.sub(r" *\\\n *", " ", code)


def find_commands(block: Block) -> Iterator[list[str]]:
    """Yield the words of each of our commands in a shell block, a comment, a docstring or a client's configuration."""
    if block.language == "json" and "mcpServers" in block.code:
        for server in json.loads(block.code)["mcpServers"].values():
            yield [server["command"], *server["args"]]
    elif block.language == "json" and '"debugpy"' in block.code:
        yield ["agentworld", *json.loads(block.code)["args"]]
    for line in read_shell(block).splitlines():
        for match in PROGRAM.finditer(line):
            before, command = line[: match.start()], line[match.start() :]
            # Outside of a shell block, a command stands on a line of its own, and any other mention is prose.
            if block.language in ("sh", "console") or re.fullmatch(r"[ #]*(exec )?", before):
                yield split_command(re.sub(r"\[OPTIONS\].*", "--help", command))
    for arguments in find_container_arguments(manual.read_documents(block)):
        yield ["agentworld", *arguments]


def find_container_arguments(value: Any) -> Iterator[list[str]]:
    """Yield the arguments of each container that runs the node image's own program."""
    if isinstance(value, dict):
        if "agent-world/node" in str(value.get("image")) and "args" in value and "command" not in value:
            yield value["args"]
        value = list(value.values())
    if isinstance(value, list):
        for item in value:
            yield from find_container_arguments(item)


@cache
def load_program(name: str) -> Any:
    """Return the root command of an installed program, by starting the program up to the point where it parses."""
    roots, thresholds = [], gc.get_threshold()
    with (
        mock.patch.object(TyperGroup, "main", lambda root, *_, **__: roots.append(root)),
        mock.patch.object(sys, "argv", [name, "no-command"]),
    ):
        entry_points(group="console_scripts")[name].load()()
    gc.set_threshold(*thresholds)
    return roots[0]


@cache
def find_subcommand(group: Any, name: str) -> Any:
    return group.resolve_command(group.context_class(group), [name])[1]


def find_command(words: list[str]) -> tuple[Any, Any, list[str]]:
    """Return the command that a line selects, its context, and its arguments."""
    if words[0] == "kubectl":
        words = ["kubectl-agentworld", *words[2:]]
    command, arguments, context = load_program(words[0]), words[1:], None
    while True:
        context = command.context_class(command, parent=context, **command.context_settings)
        if not isinstance(command, TyperGroup):
            return command, context, arguments
        _, remaining, _ = command.make_parser(context).parse_args(list(arguments))
        if not remaining:
            return command, context, arguments
        command, arguments = find_subcommand(command, remaining[0]), remaining[1:]


def check_line(words: list[str]) -> None:
    """Require that the command, its options and their choices exist, and that no argument is missing or left over.

    Other values are not converted, because the manual has placeholders and names files that the reader provides.
    """
    command, context, arguments = find_command(words)
    values, extra, given = command.make_parser(context).parse_args(list(arguments))
    assert context.allow_extra_args or not extra, f"the command does not take {extra}"
    if "--help" in arguments:
        return
    for parameter in command.get_params(context):
        value = values.get(parameter.name)
        is_given = parameter in given and isinstance(value, str | list | tuple | bool | int) and value != ()
        assert is_given or not parameter.required or parameter.envvar, f"the command now requires {parameter.opts[0]}"
        if isinstance(value, str) and parameter.type_descriptor.is_choice:
            parameter.process_value(context, value)


def check_option(name: str, option: str, _: None) -> None:
    command, context, _ = find_command(name.split())
    options = [flag for item in command.get_params(context) for flag in item.opts + item.secondary_opts]
    assert option in options, f"`{name}` has no option {option}"


def list_options() -> Iterator[Example]:
    """Yield an example for each option of each command in the reference."""
    page = manual.read(REFERENCE)
    common_rows = ROW.findall(re.search(r"^## Common options\n(.*?)^## ", page, re.MULTILINE | re.DOTALL)[1])
    common_names = {OPTION.findall(cell)[-1]: OPTION.findall(cell) for cell, _ in common_rows}
    for command, text in re.findall(
        r"^#+ ((?:kubectl )?agentworld [^\n]+)\n(.*?)(?=^#+ |\Z)", page, re.MULTILINE | re.DOTALL
    ):
        options = [name for cell, _ in ROW.findall(text) for name in OPTION.findall(cell)]
        for option in OPTION.findall(" ".join(re.findall(r"^\[Common options\]\S+ (.*)", text, re.MULTILINE))):
            options += common_names[option]
        for option in dict.fromkeys(options):
            yield Example(f"option {command} {option}", (REFERENCE,), partial(check_option, command, option))


def list_examples() -> list[Example]:
    sources = defaultdict(list)
    for block in manual.all_code():
        for words in find_commands(block):
            sources[tuple(words)].append(block.name)
    lines = [
        Example(f"command {' '.join(words)}", tuple(places), partial(lambda words, _: check_line([*words]), words))
        for words, places in sources.items()
    ]
    return [*lines, *list_options()]
