"""The version of the installed release, and the check that the operator's canary pod runs.

Before the operator gives a validator a new image, it runs ``agentworld version`` from that image in a canary pod. An
environment variable names the format of the validator's data directory, and the command fails if it cannot read that
format.
"""

from __future__ import annotations

import os

from agentworld_cli.formats import print_line
from agentworld_core.canary import REQUIRED_FORMAT_VARIABLE
from agentworld_core.errors import InvalidField, NewerFormat


def checked_version() -> str:
    """Return the version of the installed release.

    Raises NewerFormat if the environment names a data directory format that this release cannot read. The operator uses
    this to test an image before an upgrade.
    """
    from importlib import metadata

    _check_data_format()
    return metadata.version("agent-world")


def checks_data_format() -> bool:
    """Return whether the environment asks for a check, which may fail."""
    return REQUIRED_FORMAT_VARIABLE in os.environ


def print_version(number: str) -> None:
    """Print the program name and the version number."""
    print_line(f"agentworld {number}")


def _check_data_format() -> None:
    """Raise NewerFormat if this release cannot read the data directory format named in the environment.

    The operator sets the variable in the pod that tests a new image. Without it, nothing is checked.
    """
    required = os.environ.get(REQUIRED_FORMAT_VARIABLE, "")
    if not required:
        return
    if not required.isdecimal():
        raise InvalidField("is not a number", field=REQUIRED_FORMAT_VARIABLE, value=required, remedy="unset it")
    from agentworld_node.storage.world_file import FORMAT

    if int(required) > FORMAT:
        raise NewerFormat("the data directory", required, known=FORMAT, field=REQUIRED_FORMAT_VARIABLE)
