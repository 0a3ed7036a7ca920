"""Translate pip's settings for uv, which reads none of them, and run uv. Use it through hack/uv.

The settings become environment variables, because other users could read a URL's password in the arguments.
"""

from __future__ import annotations

import ast
import os
import re
import subprocess
import sys
from pathlib import Path
from urllib.parse import unquote, urlsplit

SECTIONS = ("global", "install", ":env:")
"""A later section overrides an earlier one."""
ALIASES = {"default-timeout": "timeout", "pypi-url": "index-url"}
TRUE_WORDS = ("1", "on", "t", "true", "y", "yes")


def read_settings() -> dict[str, str]:
    """Return the options of `pip install` from pip's configuration files and environment variables."""
    # These two options would hide all or part of the list.
    environment = os.environ | {"PIP_QUIET": "0", "PIP_USER": "0"}
    command = [sys.executable, "-m", "pip", "config", "list"]
    listed = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=120, check=False)
    if listed.returncode:
        sys.exit(f"hack/uv: `pip config list` failed: {listed.stdout}{listed.stderr}")
    settings = {}
    for section in SECTIONS:
        for name, literal in re.findall(rf"^{section}\.([\w-]+)=(.*)", listed.stdout, flags=re.MULTILINE):
            if value := ast.literal_eval(literal).strip():
                settings[ALIASES.get(name, name)] = value
    return settings


def existing_links(setting: str) -> list[str]:
    """Return the locations in ``find-links`` without the missing paths, which pip ignores and uv refuses."""
    links = [unquote(urlsplit(link).path) if link.startswith("file:") else link for link in setting.split()]
    return [link for link in map(os.path.expanduser, links) if "://" in link or os.path.exists(link)]


def build_environment(settings: dict[str, str]) -> dict[str, str]:
    """Return the variables that make uv follow the settings."""
    ca_bundle = os.environ.get("REQUESTS_CA_BUNDLE") or os.environ.get("CURL_CA_BUNDLE", "")
    ca_path = os.path.expanduser(settings.get("cert", ca_bundle))
    variables = {
        "UV_DEFAULT_INDEX": settings.get("index-url"),
        "UV_INDEX": " ".join(settings.get("extra-index-url", "").split()),
        "UV_INDEX_STRATEGY": "unsafe-best-match",  # like pip, look for a version in all indexes
        "UV_FIND_LINKS": ",".join(existing_links(settings.get("find-links", ""))),
        "UV_INSECURE_HOST": " ".join(settings.get("trusted-host", "").split()),
        "UV_HTTP_RETRIES": settings.get("retries"),
        "UV_SYSTEM_CERTS": "1",
        "SSL_CERT_DIR" if os.path.isdir(ca_path) else "SSL_CERT_FILE": ca_path,
        "SSL_CLIENT_CERT": os.path.expanduser(settings.get("client-cert", "")),
    }
    if timeout := settings.get("timeout"):
        variables["UV_HTTP_TIMEOUT"] = variables["UV_HTTP_CONNECT_TIMEOUT"] = str(max(1, round(float(timeout))))
    for name in ("HTTP_PROXY", "HTTPS_PROXY", "http_proxy", "https_proxy"):
        variables[name] = settings.get("proxy")
    return {name: value for name, value in variables.items() if value}


def main(arguments: list[str]) -> None:
    """Replace this process with uv."""
    settings = read_settings()
    if "--generate-hashes" in arguments:
        # A lock file needs the hashes for all platforms, and further sources often have only this machine's wheels.
        for name in ("extra-index-url", "find-links"):
            settings.pop(name, None)
    uses_index = arguments[:2] in (["pip", "install"], ["pip", "compile"], ["pip", "sync"])
    if uses_index and settings.get("no-index", "").lower() in TRUE_WORDS:
        arguments = [*arguments, "--no-index"]  # uv has no variable for it
    uv = str(Path(sys.executable).with_name("uv"))
    os.execve(uv, [uv, *arguments], os.environ | build_environment(settings))  # noqa: S606 - needs no shell


if __name__ == "__main__":
    main(sys.argv[1:])
