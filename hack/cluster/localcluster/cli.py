"""The command-line interface of hack/cluster/cluster."""

import argparse
import os
import signal
import sys
from pathlib import Path
from types import FrameType
from typing import NoReturn

from .commands import ClusterError
from .kind import Kind, docker_is_running
from .local import Local
from .progress import say
from .provider import Provider
from .settings import DEFAULT_NAME, Folders, folders

# The arguments after these commands are passed unparsed to the program of the same name.
PASSTHROUGH_COMMANDS = ("kubectl", "helm")

DESCRIPTION = """Run a Kubernetes cluster on this machine. If Docker is available, the cluster runs in kind.
Otherwise, this tool builds the components and runs them as local processes. Use --name to run several clusters."""

EPILOG = """environment:
  CLUSTER_NAME       the cluster's name when --name is not given (default: agent-world)
  CLUSTER_PROVIDER   local or kind (default: kind if `docker info` succeeds)
  CLUSTER_BUILD      prebuilt or source, for the local provider (default: prebuilt with micromamba and apt on x86-64)
  CLUSTER_KIND_IMAGE the node image of a new kind cluster, for a mirror or another Kubernetes (default: kind's own)
  XDG_CACHE_HOME     the directory for binaries, images and state (default: ~/.cache)

exit codes: 0 success, 1 failure (see standard error), 2 usage error, 3 the cluster is not up (`status` only),
130 interrupted."""


def main(arguments: list[str]) -> int:
    """Run one command and return its exit code."""
    signal.signal(signal.SIGTERM, _interrupt)  # Clean up as on Ctrl-C, for example when the caller times out.
    try:
        return _run(arguments)
    except ClusterError as error:
        say(f"cluster: {error}")
        return 1
    except KeyboardInterrupt:
        say("cluster: interrupted")
        return 130
    except BrokenPipeError:
        # The reader, such as `head`, has closed the pipe. Redirect stdout so that the flush at exit does not fail too.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return 0


def provider_for(paths: Folders) -> Provider:
    """Return the provider of a cluster.

    CLUSTER_PROVIDER takes precedence, then the provider that created the cluster. Otherwise kind is used if Docker is
    running, and the local provider if it is not.
    """
    requested = os.environ.get("CLUSTER_PROVIDER", "")
    if requested not in ("", "kind", "local"):
        raise ClusterError(f"CLUSTER_PROVIDER must be kind or local, not {requested!r}")
    if not requested and (paths.state / "slot").exists():
        requested = "local"
    if not requested and (paths.state / "kind.yaml").exists():
        requested = "kind"
    use_kind = requested == "kind" or (not requested and docker_is_running())
    return Kind(paths) if use_kind else Local(paths)


def _run(arguments: list[str]) -> int:
    own_arguments, passthrough_arguments = _split(arguments)
    options = _parser().parse_args(own_arguments)
    paths = folders(options.name)
    provider = provider_for(paths)
    match options.command:
        case "up":
            provider.up(options.nodes)
        case "down":
            provider.down(purge=options.purge)
        case "check":
            _check(provider)
        case "build":
            provider.build()
        case "image":
            _image(provider, options)
        case "load":
            provider.load(options.image)
        case "status":
            return 0 if provider.status() else 3
        case "logs":
            provider.logs(options.component, lines=options.lines, follow=options.follow)
        case "fault":
            provider.fault(options.deed, options.component)
        case "kubeconfig" | "provider" as word:
            print(provider.kubeconfig() if word == "kubeconfig" else provider.kind)
        case "kubectl" | "helm":
            _exec_program(provider, paths, options.command, passthrough_arguments)
    return 0


def _check(provider: Provider) -> None:
    """Raise ClusterError with all missing prerequisites, so that the user can fix them in one go."""
    problems = provider.missing_prerequisites()
    if not problems:
        say(f"cluster: the prerequisites of the {provider.kind} provider are met")
        return
    alternative = {
        "local": "The alternative needs no root or Go: Docker (`docker info` must succeed), kind and kubectl.",
        "kind": "The alternative needs no Docker: CLUSTER_PROVIDER=local, as root on Linux and with Go.",
    }[provider.kind]
    lines = [f"the {provider.kind} provider cannot run here:", *(f"  - {problem}" for problem in problems), alternative]
    raise ClusterError("\n".join(lines))


def _image(provider: Provider, options: argparse.Namespace) -> None:
    names = provider.image(options.target, options.tag)
    if options.load:
        provider.load(names)
    if options.save:
        options.save.mkdir(parents=True, exist_ok=True)
        for target, name in zip(options.target, names, strict=True):
            provider.save(name, options.save / f"{target}.tar")
    print("\n".join(names))


def _exec_program(provider: Provider, paths: Folders, name: str, arguments: list[str]) -> NoReturn:
    """Replace this process with kubectl or helm, using the cluster's kubeconfig.

    The program's directory comes first on the PATH. The user's own KUBECONFIG is never used: many helm commands need no
    cluster, and the others should fail rather than reach the wrong one.
    """
    program = provider.program(name)
    if name == "kubectl" and not {"--help", "-h"} & set(arguments):
        provider.kubeconfig()  # Raises ClusterError if the cluster does not exist.
    path = f"{os.path.dirname(program)}:{os.environ.get('PATH', '')}"
    os.execve(program, [name, *arguments], {**os.environ, "PATH": path, "KUBECONFIG": str(paths.kubeconfig)})  # noqa: S606


def _split(arguments: list[str]) -> tuple[list[str], list[str]]:
    """Split the arguments after the command `kubectl` or `helm`.

    Return our own arguments, and the arguments to pass through unparsed.
    """
    is_option_value = False
    for index, argument in enumerate(arguments):
        if is_option_value or argument.startswith("-"):
            is_option_value = not is_option_value and argument == "--name"
        elif argument in PASSTHROUGH_COMMANDS:
            return arguments[: index + 1], arguments[index + 1 :]
        else:
            break
    return arguments, []


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="cluster", description=DESCRIPTION, epilog=EPILOG, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    name = os.environ.get("CLUSTER_NAME") or DEFAULT_NAME
    parser.add_argument("--name", default=name, help="name of the cluster (default: %(default)s)")
    shared = argparse.ArgumentParser(add_help=False)
    shared.add_argument("--name", default=argparse.SUPPRESS, help=f"name of the cluster (default: {name})")
    commands = parser.add_subparsers(dest="command", required=True, metavar="COMMAND")

    def command(command_name: str, summary: str) -> argparse.ArgumentParser:
        return commands.add_parser(
            command_name, help=summary, description=summary[0].upper() + summary[1:] + ".", parents=[shared]
        )

    up = command("up", "start or repair the cluster; the first run also builds its components")
    up.add_argument(
        "--nodes",
        type=int,
        default=1,
        metavar="N",
        help="minimum number of worker nodes, 1 to 9; kind cannot add nodes to a cluster (default: %(default)s)",
    )
    down = command("down", "stop the cluster and keep its objects and volumes")
    down.add_argument("--purge", action="store_true", help="also delete the cluster's objects and volumes")
    command("check", "list the missing prerequisites for a cluster and its tests, without changing anything")
    command("build", "build the components and install the packages that a cluster needs, without starting one")
    image = command("image", "build the project's images (Dockerfile targets: node, operator) and print their names")
    image.add_argument("target", nargs="+", metavar="TARGET")
    image.add_argument("--tag", default="dev", help="default: %(default)s")
    image.add_argument("--load", action="store_true", help="also load the images into the cluster")
    image.add_argument("--save", type=Path, metavar="DIR", help="also save the images in DIR, for `docker load`")
    load = command("load", "load images into every node, from the image store or from .tar archives")
    load.add_argument("image", nargs="+", metavar="IMAGE")
    command("status", "show addresses, processes and nodes")
    logs = command("logs", "show a component's log, or list the components")
    logs.add_argument("component", nargs="?", metavar="COMPONENT")
    logs.add_argument(
        "--lines", "-n", type=int, default=100, metavar="N", help="show the last N lines (default: %(default)s)"
    )
    logs.add_argument("--follow", "-f", action="store_true", help="stream new log lines")
    fault = command("fault", "kill, freeze or thaw a component (not with kind); `up` restarts killed components")
    fault.add_argument("deed", choices=("kill", "freeze", "thaw"))
    fault.add_argument("component", metavar="COMPONENT", help="a name from `status`, such as kube-apiserver or node2")
    command("kubeconfig", "print the path of the cluster's kubeconfig file")
    command("provider", "print the cluster's provider: local or kind")
    for word in PASSTHROUGH_COMMANDS:
        command(word, f"run {word} against the cluster; all remaining arguments are passed to it")
    return parser


def _interrupt(_number: int, _frame: FrameType | None) -> None:
    raise KeyboardInterrupt
