"""hack/uv follows pip's settings, and hack/setup keeps an environment complete and current."""

import functools
import hashlib
import os
import shutil
import ssl
import subprocess
import sys
import threading
import zipfile
from contextlib import contextmanager
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from cryptography import x509

from pip_settings import build_environment, read_settings
from tests.authority import Authority

ROOT = Path(__file__).resolve().parents[2]


def write_wheel(directory, name, files):
    """Write a wheel, and return its line for a lock file."""
    directory.mkdir(parents=True, exist_ok=True)
    info = f"{name}-1.dist-info"
    files = files | {
        f"{info}/METADATA": f"Metadata-Version: 2.1\nName: {name}\nVersion: 1\n",
        f"{info}/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
    }
    files[f"{info}/RECORD"] = "".join(f"{file},,\n" for file in [*files, f"{info}/RECORD"])
    path = directory / f"{name}-1-py3-none-any.whl"
    with zipfile.ZipFile(path, "w") as wheel:
        for file, text in files.items():
            entry = zipfile.ZipInfo(file)
            entry.external_attr = 0o100755 << 16
            wheel.writestr(entry, text)
    return f"{name}==1 --hash=sha256:{hashlib.sha256(path.read_bytes()).hexdigest()}\n"


class Index(SimpleHTTPRequestHandler):
    """Serve a directory. As a proxy, answer every request from its subdirectory `full`, and forward nothing."""

    def translate_path(self, path):
        return super().translate_path(path if path.startswith("/") else f"/full{urlsplit(path).path}")


@contextmanager
def serve(directory, context=None):
    with ThreadingHTTPServer(("127.0.0.1", 0), functools.partial(Index, directory=directory)) as server:
        if context:
            server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=[0.02]).start()
        try:
            yield f"127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


@pytest.fixture(scope="module")
def places(tmp_path_factory):
    """Three servers with the package `sample` in the index /full, and the directory of their files."""
    files = tmp_path_factory.mktemp("index")
    (files / "lock").write_text(write_wheel(files / "full/sample", "sample", {"sample.py": ""}))
    authority = Authority()
    (files / "ca").write_text(authority.pem)
    for name, usage in (("server", x509.OID_SERVER_AUTH), ("client", x509.OID_CLIENT_AUTH)):
        certificate = authority.issue(usage=usage)
        (files / name).write_text(certificate.chain + certificate.private_key)
    tls, mutual = (ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cadata=authority.pem) for _ in range(2))
    tls.load_cert_chain(files / "server")
    mutual.load_cert_chain(files / "server")
    mutual.verify_mode = ssl.CERT_REQUIRED
    with serve(files) as plain_address, serve(files, tls) as tls_address, serve(files, mutual) as mutual_address:
        yield {"files": files, "plain": plain_address, "tls": tls_address, "mutual": mutual_address}


def run(command, home, **variables):
    environment = {"PATH": "/usr/bin:/bin", "HOME": str(home), "PIP_RETRIES": "0", **variables}
    return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=300, check=False)


@pytest.mark.parametrize(
    ("source", "settings", "error"),
    [
        ("global", {"index-url": "http://{plain}/full", "find-links": "{files}/missing"}, ""),
        ("install", {"extra-index-url": "\n http://{plain}/empty\n http://{plain}/full"}, ""),
        ("variables", {"no-index": "yes", "find-links": "{files} file://{files}/full/sample"}, ""),
        ("install", {"no-index": "true", "index-url": "http://{plain}/full"}, "index lookups were disabled"),
        ("install", {"proxy": "http://{plain}"}, ""),
        ("global", {"index-url": "https://{tls}/full"}, "certificate"),
        ("install", {"index-url": "https://{tls}/full", "trusted-host": "{tls}"}, ""),
        ("global", {"index-url": "https://{tls}/full", "cert": "{files}/ca", "timeout": "90.5"}, ""),
        (
            "variables",
            {"index-url": "https://{mutual}/full", "cert": "{files}/ca", "client-cert": "{files}/client"},
            "",
        ),
    ],
)
def test_uv_follows_the_settings_of_pip(places, tmp_path, source, settings, error):
    settings = {name: value.format(**places) for name, value in ({"index-url": "http://{plain}"} | settings).items()}
    if source == "variables":
        variables = {f"PIP_{name.upper().replace('-', '_')}": value for name, value in settings.items()}
        variables["PIP_CONFIG_FILE"] = os.devnull
    else:
        (tmp_path / "pip.conf").write_text("\n".join([f"[{source}]", *map("=".join, settings.items())]))
        variables = {"PIP_CONFIG_FILE": str(tmp_path / "pip.conf")}
    install = [ROOT / "hack/uv", "pip", "install", "--no-config", "--python", sys.executable, "--target", tmp_path]
    # uv prefers a translated setting to UV_INDEX_URL, which keeps it on this machine if the translation breaks.
    variables |= {"VENV": sys.prefix, "UV_INDEX_URL": f"http://{places['plain']}"}
    done = run([*install, "--require-hashes", "-r", places["files"] / "lock"], tmp_path, **variables)
    assert (tmp_path / "sample.py").exists() == (not error), done.stderr
    assert error in " ".join(done.stderr.split())


def test_variables_override_the_install_section_which_overrides_the_global_one(tmp_path, monkeypatch):
    (tmp_path / "pip.conf").write_text("[install]\nretries=2\ntimeout=2\n[global]\nretries=1\ntimeout=1\nquiet=1")
    monkeypatch.setenv("PIP_CONFIG_FILE", str(tmp_path / "pip.conf"))
    monkeypatch.setenv("PIP_DEFAULT_TIMEOUT", "3")
    monkeypatch.setenv("PIP_TIMEOUT", "")
    monkeypatch.setenv("PIP_RETRIES", "")
    assert build_environment(read_settings()).items() >= {("UV_HTTP_RETRIES", "2"), ("UV_HTTP_TIMEOUT", "3")}


BUILD_SYSTEM = '[build-system]\nrequires = []\nbuild-backend = "backend"\nbackend-path = ["."]\n'
BACKEND = """
import glob, shutil
def build_wheel(directory, *_, **__):
    (wheel,) = glob.glob("*.whl")
    shutil.copy(wheel, directory)
    return wheel
build_editable = build_wheel
"""


@pytest.fixture
def checkout(tmp_path):
    """A project with our setup scripts and tiny packages."""
    for directory in ("hack", "requirements"):
        (tmp_path / directory).mkdir(parents=True)
    for name in ("setup", "uv", "pip_settings.py"):
        shutil.copy(ROOT / "hack" / name, tmp_path / "hack")
    wheel = functools.partial(write_wheel, tmp_path / "wheels")
    files = {
        "requirements/uv.lock": wheel("uv", {"uv-1.data/scripts/uv": f'#!/bin/sh\nexec "{sys.prefix}/bin/uv" "$@"'}),
        "requirements/build.lock": wheel("builder", {}),
        "requirements/test.lock": wheel("sample", {}),
        "requirements/dev.lock": wheel("sample", {}) + wheel("mypy", {"mypy-1.data/scripts/mypy": "#!/bin/sh\n"}),
        "pyproject.toml": BUILD_SYSTEM,
        "backend.py": BACKEND,
    }
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    write_wheel(tmp_path, "agent_world", {})
    return tmp_path


def set_up(checkout, lock, *, status=0, **variables):
    variables |= {"PIP_NO_INDEX": "1", "PIP_FIND_LINKS": "wheels", "UV_OFFLINE": "1", "PYTHON": sys.executable}
    done = run([checkout / "hack/setup", lock, ".venv"], checkout, PATH="/usr/bin:/bin", **variables)
    assert done.returncode == status, done.stdout + done.stderr
    return done.stdout + done.stderr


def test_the_demo_gets_the_newest_python_that_runs_and_the_tests_get_the_pinned_one(checkout):
    (checkout / ".python-version").write_text("3.17\n")
    for minor, script in {16: "echo old", 17: "echo pinned", 18: "echo newest", 19: "exit 127"}.items():
        (checkout / f"python3.{minor}").write_text(f"#!/bin/sh\n{script}\n")
        (checkout / f"python3.{minor}").chmod(0o755)
    variables = {"PATH": f"{checkout}:/usr/bin:/bin", "PYTHON": ""}
    chosen = [run([checkout / "hack/setup", "--python", lock], checkout, **variables) for lock in ("node", "test")]
    assert [done.stdout.strip() for done in chosen] == ["newest", "pinned"]


@pytest.mark.long
def test_setup_of_the_quick_tests_keeps_the_development_environment(checkout):
    assert "uv failed" not in set_up(checkout, "test")
    assert "requirements/dev.lock" in set_up(checkout, "dev")
    assert set_up(checkout, "test") + set_up(checkout, "dev") == ""


@pytest.mark.long
def test_pip_takes_over_if_uv_fails_and_both_refuse_a_changed_file(checkout):
    assert "uv failed" in set_up(checkout, "test", UV_CACHE_DIR=str(checkout / "backend.py/cache"))
    assert any(checkout.glob(".venv/lib/*/site-packages/sample-1.dist-info"))
    write_wheel(checkout / "wheels", "mypy", {"changed.py": ""})
    assert "DO NOT MATCH THE HASHES" in set_up(checkout, "dev", status=1)
