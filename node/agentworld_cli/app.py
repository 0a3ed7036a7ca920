"""The root command of ``agentworld``, the ``command`` decorator, and the mapping of errors to exit codes.

Every invocation imports this module, so it imports nothing heavy. The module of a command is imported only when that
command runs.

Exit codes:

- 0: success
- 1: refused or failed; the message gives the reason
- 2: usage error
- 3: no response or a timeout; the outcome may be unknown
- 4: verification failed
- 130: interrupted
"""

from __future__ import annotations

import functools
import inspect
import os
import textwrap
from collections.abc import Callable
from enum import Enum
from importlib import import_module
from typing import Annotated, Any, get_args

import typer
from typer.core import TyperCommand, TyperGroup

from agentworld_cli.error_handler import guarded
from agentworld_cli.formats import Output, print_json
from agentworld_cli.local_worlds import explain_unreachable, print_note
from agentworld_cli.options import OutputOption, gateway_of
from agentworld_cli.registry import GUESSES, MODULES, MORE_SECTIONS, SECTIONS, SUMMARIES
from agentworld_cli.release import checked_version, print_version
from agentworld_cli.stored_help import CONTEXT_SETTINGS
from agentworld_client.access.projects import DATA_VARIABLE, selected_world_dir
from agentworld_client.access.token_scope import command_gateway
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, InvalidField, NotAvailable, TimedOut
from agentworld_util.redaction import redact_urls

FAILED, USAGE, NO_ANSWER, NOT_VERIFIED, INTERRUPTED = 1, 2, 3, 4, 130
DIFFERENT, NOTHING_CHECKED = 5, 6

EXIT_CODES = {
    0: "success",
    FAILED: "failed or rejected",
    USAGE: "usage error",
    NO_ANSWER: "no response or timeout",
    NOT_VERIFIED: "verification failed",
    DIFFERENT: "an outcome would change (`debug` with a range)",
    NOTHING_CHECKED: "nothing was checked (`debug` with a range)",
    INTERRUPTED: "interrupted",
}


class UnreadableOption(InvalidField):
    """A value that the command parses itself has the wrong form. It exits like a value that the parser refuses."""


class Command(TyperCommand):
    """A command whose help shows placeholders instead of Python types."""

    def invoke(self, ctx: Any) -> Any:
        """Run the command. If it has --gateway or --data, first decide which world it reaches, and how."""
        has_data_option = any(param.envvar == DATA_VARIABLE for param in self.params)
        if has_data_option and not any(ctx.params.get(name) for name in ("data", "world", "name")):
            ctx.params["data"] = selected_world_dir()
        if ctx.params.keys() & {"gateway", "gateways"}:
            from agentworld_cli.default_gateway import use_project_gateway
            from agentworld_cli.owner_access import choose_access

            try:
                if notice := use_project_gateway(ctx):
                    print_note(notice)
            except AgentWorldError as error:
                _print_failure(error, Output(ctx.params["output"]))
                raise typer.Exit(_exit_code(error)) from None
            choose_access(ctx)
        with command_gateway(gateway_of(ctx.params)):
            return super().invoke(ctx)

    def collect_usage_pieces(self, ctx: Any) -> list[str]:
        """Return the parts of the usage line after the command name, with optional arguments in brackets."""
        arguments = [param for param in self.get_params(ctx) if param.param_type_name == "argument"]
        return [
            "[OPTIONS]",
            *(f"{argument.metavar}" if argument.required else f"[{argument.metavar}]" for argument in arguments),
        ]

    def format_options(self, ctx: Any, formatter: Any) -> None:
        """Write the help sections for arguments and options."""
        rows: dict[str, list[tuple[str, str]]] = {"argument": [], "option": []}
        for param in self.get_params(ctx):
            if (row := param.get_help_record(ctx)) is not None:
                name, text = row
                is_option = param.param_type_name == "option"
                rows[param.param_type_name].append((name if is_option else str(param.metavar), text))
        for kind, section_rows in rows.items():
            if section_rows:
                with formatter.section(f"{kind.capitalize()}s"):
                    formatter.write_dl(section_rows)

    def format_epilog(self, ctx: Any, formatter: Any) -> None:  # noqa: ARG002 - the examples are always the same
        """Write the examples, which ``command`` stores as the epilog. They are not wrapped, so they can be copied."""
        if self.epilog:
            with formatter.section("Examples"):
                formatter.write(textwrap.indent(self.epilog, "  ") + "\n")


class Group(TyperGroup):
    """A command group that lists its commands with untruncated summaries, however narrow the terminal is."""

    def invoke(self, ctx: Any) -> Any:
        """Run a subcommand, and redact URLs in usage errors.

        A usage error quotes the offending argument, which may be a share link that contains a secret.
        """
        try:
            return super().invoke(ctx)
        except Exception as error:
            # The class of usage errors is in a private module of typer.
            if getattr(error, "exit_code", None) == USAGE and hasattr(error, "message"):
                error.message = redact_urls(error.message)
            raise

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        """Write the help section that lists the subcommands."""
        listed = [(name, self.commands[name]) for name in self.list_commands(ctx)]
        with formatter.section("Commands"):
            formatter.write_dl([(name, item.get_short_help_str(1000)) for name, item in listed])


class LazyGroup(Group):
    """The root group, which imports the module of a command only when that command runs.

    For help and shell completion, each command is represented by a stub with the summary from the registry.
    """

    def __init__(self, *, commands: Any = None, **settings: Any):
        stubs = {name: TyperCommand(name, help=summary) for name, summary in SUMMARIES.items()}
        super().__init__(commands={**stubs, **(commands or {})}, **settings)

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        """Import the module of the requested command, and replace its stub with the real command."""
        name = args[0]
        if name in GUESSES and not ctx.resilient_parsing:
            ctx.fail(f"No such command {name!r}. {GUESSES[name]}")
        if name in MODULES:
            try:
                import_module(MODULES[name])
            except KeyboardInterrupt:
                raise typer.Exit(INTERRUPTED) from None
            self.commands[name] = typer.main.get_group(app).commands[name]
        return super().resolve_command(ctx, args)

    def format_help(self, ctx: Any, formatter: Any) -> None:
        """Write a help that describes the commands that most users need, and only names the others."""
        formatter.write_usage(ctx.command_path, "COMMAND [OPTIONS]")
        formatter.write(f"\n{self.help}\nStart with: agentworld dev rules.py\n")
        width = max(len(name) for section in SECTIONS.values() for name in section)
        for title, section in SECTIONS.items():
            with formatter.section(title):
                formatter.write_dl([(name.ljust(width), summary) for name, summary in section.items()])
        with formatter.section("More commands (agentworld COMMAND --help)"):
            formatter.write_dl([(title.ljust(width), ", ".join(names)) for title, names in MORE_SECTIONS.items()])
        formatter.write("\nOn Kubernetes, use kubectl agentworld.\n")


app = typer.Typer(
    name="agentworld",
    cls=LazyGroup,
    no_args_is_help=True,
    pretty_exceptions_enable=False,
    rich_markup_mode=None,  # rich is slow to import, and its boxes get in the way of copying text.
    context_settings=CONTEXT_SETTINGS,
)


def command_group(name: str, summary: str, *, within: typer.Typer = app) -> typer.Typer:
    """Create a group of subcommands named ``name`` inside the group ``within``."""
    group = typer.Typer(cls=Group, help=summary, no_args_is_help=True)
    within.add_typer(group, name=name)
    return group


@dataclass(frozen=True)
class Answer:
    """The result of a command: a ``document`` for JSON output, a ``show`` function for text, and an exit code."""

    document: Any
    show: Callable[[], object]
    exit_code: int = 0


def _has_other_source(options: dict[str, Any]) -> bool:
    return bool(options.get("source") or options.get("node"))


def command[Function: Callable[..., Any]](
    group: typer.Typer,
    name: str | None = None,
    *,
    skips_gateway: Callable[[dict[str, Any]], object] = _has_other_source,
) -> Callable[[Function], Function]:
    """Return a decorator that registers a function or coroutine function as a command of ``group``.

    The command gets an ``--output`` option. The function returns an Answer, which is printed in that format and sets
    the exit code. A function that prints while it runs declares an ``output`` parameter itself, and may return None. An
    AgentWorldError is printed as one line or as JSON, and mapped to an exit code.

    The function's docstring is the help text, and may end with an ``Examples:`` section of shell commands.

    ``skips_gateway`` tells from the parsed options whether the command works without its gateway. The project's world
    then need not run.
    """

    def register(function: Function) -> Function:
        signature = inspect.signature(function, eval_str=True)

        @functools.wraps(function)
        def run(**arguments: Any) -> None:
            output = arguments["output"] if "output" in signature.parameters else arguments.pop("output")
            try:
                answer = function(**arguments)
                if inspect.iscoroutine(answer):
                    import asyncio

                    answer = asyncio.run(answer)
            except KeyboardInterrupt:
                raise typer.Exit(INTERRUPTED) from None
            except AgentWorldError as error:
                _print_failure(error, output)
                raise typer.Exit(_exit_code(error)) from None
            except (MemoryError, RecursionError) as error:
                if os.environ.get("AGENTWORLD_DEBUG"):
                    raise
                from agentworld_util.os_errors import exhaustion_error

                _print_failure(exhaustion_error(error), output)
                raise typer.Exit(FAILED) from None
            if answer is None:
                return
            if output is Output.json:
                print_json(answer.document)
            else:
                answer.show()
            raise typer.Exit(answer.exit_code)

        for parameter in signature.parameters.values():
            _set_default_metavar(parameter)
        # Make all parameters keyword-only. typer passes keywords anyway, and a required parameter may then follow an
        # optional one.
        keyword = inspect.Parameter.KEYWORD_ONLY
        parameters = {key: item.replace(kind=keyword) for key, item in signature.parameters.items()}
        output_parameter = inspect.Parameter("output", keyword, default=Output.table, annotation=OutputOption)
        parameters.setdefault("output", output_parameter)
        run.__signature__ = signature.replace(parameters=list(parameters.values()))  # type: ignore[attr-defined]
        # typer also reads the annotations, so they must match the new signature.
        run.__annotations__ = {key: item.annotation for key, item in parameters.items()}
        del run.__wrapped__
        description, _, examples = (inspect.getdoc(function) or "").partition("\n\nExamples:\n")
        group.command(
            name or function.__name__.replace("_", "-"),
            cls=Command,
            help=description,
            epilog=textwrap.dedent(examples),
            context_settings={"obj": skips_gateway},
        )(run)
        return function

    return register


def _set_default_metavar(parameter: inspect.Parameter) -> None:
    """Set the help placeholder of a parameter to NUMBER or its uppercase name, unless it already has one.

    typer's default is the Python type, which means little to users. Flags and choices are left alone.
    """
    # The typer.Context parameter has no Annotated metadata.
    value_type, *metadata = get_args(parameter.annotation) or (None,)
    types = get_args(value_type) or (value_type,)
    is_choice = any(isinstance(kind, type) and issubclass(kind, bool | Enum) for kind in types)
    if metadata and metadata[0].metavar is None and not is_choice:
        metadata[0].metavar = "NUMBER" if {int, float}.intersection(types) else parameter.name.strip("_").upper()


def _show_version(requested: bool) -> None:
    if requested:
        print_version(checked_version())
        raise typer.Exit


@app.callback()
def root(
    show_version: Annotated[
        bool, typer.Option("--version", is_eager=True, callback=_show_version, help="Print the version and exit.")
    ] = False,
) -> None:
    """Run, play and verify deterministic multi-agent worlds."""


def _print_failure(error: AgentWorldError, output: Output) -> None:
    from agentworld_cli.output import print_error
    from agentworld_core.world.modules.sandbox import SandboxFault

    if error.code == "gateway_unreachable":
        explain_unreachable(error)
    if isinstance(error, SandboxFault):
        error.message = f"{error.message} (a fault of this machine, not of the module or the world)"
    print_error(error, output)


def _exit_code(error: AgentWorldError) -> int:
    from agentworld_client.bucket.store_errors import BucketRefused
    from agentworld_client.errors import GatewayError, GatewayUnreachable, VerificationFailed

    if isinstance(error, BucketRefused):
        return FAILED
    if isinstance(error, UnreadableOption):
        return USAGE
    if isinstance(error, VerificationFailed):
        return NOT_VERIFIED
    if isinstance(error, GatewayError):
        return NO_ANSWER if error.status == 504 else FAILED
    return NO_ANSWER if isinstance(error, GatewayUnreachable | TimedOut | NotAvailable) else FAILED


def main(program: typer.Typer | None = None) -> None:
    """Run ``program`` (default: ``agentworld``) with the arguments of this process."""
    guarded(program or app)
