"""Assemble a stand-in for the official Python image from packages, for machines that reach no container registry.

The Dockerfile's default base image names a Python version and a Debian release. Debian does not package that Python,
so it comes from conda-forge.
"""

import re
import shutil
from dataclasses import dataclass
from pathlib import Path

from .commands import ClusterError, run
from .kubernetes_tools import create_environment

# Not /usr/local, where conda-forge's libraries would take precedence over Debian's for all programs.
_PYTHON_PREFIX = Path("/opt/python")
# The settings of Debian's slim images. They make the image smaller, and installing a package in it faster.
_SLIM_OPTIONS = (
    *(f"--dpkgopt=path-exclude=/usr/share/{directory}/*" for directory in ("doc", "info", "locale", "man")),
    "--dpkgopt=path-include=/usr/share/doc/*/copyright",
    "--dpkgopt=force-unsafe-io",
    '--aptopt=Acquire::Languages "none"',
    "--hook-dir=/usr/share/mmdebstrap/hooks/merged-usr",  # Otherwise the package usrmerge brings all of Perl.
)


@dataclass(frozen=True)
class Base:
    """The versions in a base image."""

    debian: str
    python: str

    @property
    def name(self) -> str:
        """The image name. It changes with the versions, so that an outdated image is never reused."""
        return f"localhost/agent-world/base:{self.python}-{self.debian}"


def parse_base(dockerfile: str) -> Base:
    """Return the versions in the default base image of a Dockerfile."""
    match = re.search(r"^ARG BASE=python:([\d.]+)-slim-([a-z]+)$", dockerfile, re.MULTILINE)
    if match is None:
        raise ClusterError("the Dockerfile needs a line of the form `ARG BASE=python:VERSION-slim-DEBIAN_RELEASE`")
    return Base(debian=match[2], python=match[1])


def assemble(base: Base, staging: Path) -> Path:
    """Write the image's file system to an archive in the empty directory ``staging``, and return the archive."""
    if not shutil.which("micromamba"):
        raise ClusterError(f"the images need Python {base.python} from conda-forge; install micromamba")
    prefix = staging / _PYTHON_PREFIX.name
    create_environment(prefix, [f"python={base.python}"], f"--relocate-prefix={_PYTHON_PREFIX}", "--no-pyc")
    hooks = [
        f"copy-in {prefix} {_PYTHON_PREFIX.parent}",
        f'ln -s {_PYTHON_PREFIX}/bin/python3 "$1/usr/local/bin/python3"',
        # Trust the system's certificate authorities, as the official image does.
        f'ln -sf /etc/ssl/certs/ca-certificates.crt "$1{_PYTHON_PREFIX}/ssl/cert.pem"',
    ]
    # The official image has no bytecode. If this one had any, tests could not tell whether our Dockerfile compiles it.
    hooks.append('find "$1/usr/lib" "$1/opt" -name "*.pyc" -delete')
    archive = staging / "base.tar"
    options = ["--variant=minbase", "--include=ca-certificates", *(f"--customize-hook={hook}" for hook in hooks)]
    run(["mmdebstrap", *_SLIM_OPTIONS, *options, base.debian, archive])
    return archive
