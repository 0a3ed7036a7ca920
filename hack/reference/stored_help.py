"""Record the help of each command, so that ``agentworld_cli.stored_help`` can print it without the command."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import typer

from agentworld_cli.stored_help import CONTEXT_SETTINGS
from reference.cli import load_programs, walk


class _Recorder:
    """Takes the place of click's formatter, and lists the calls that it gets."""

    def __init__(self) -> None:
        self.calls: list[list[object]] = []

    def __getattr__(self, method: str) -> Callable[..., None]:
        return lambda *arguments: self.calls.append([method, *arguments])

    @contextmanager
    def indentation(self) -> Iterator[None]:
        self.indent()
        yield
        self.dedent()

    @contextmanager
    def section(self, title: str) -> Iterator[None]:
        self.write_paragraph()
        self.write_heading(title)
        with self.indentation():
            yield


def recordings() -> str:
    """Return a JSON object with the calls of each command, one command per line."""
    root, plugin = load_programs()
    commands = [*walk("agentworld", root), *walk("kubectl agentworld", plugin)]
    lines = sorted(f"{json.dumps(path)}: {json.dumps(_record(path, command))}" for path, command in commands)
    return "{\n" + ",\n".join(lines) + "\n}\n"


def _record(path: str, command: Any) -> list[list[object]]:
    recorder = _Recorder()
    command.format_help(typer.Context(command, info_name=path, **CONTEXT_SETTINGS), recorder)
    return recorder.calls
