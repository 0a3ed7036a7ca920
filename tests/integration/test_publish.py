"""hack/publish with small images, a registry on loopback, a local key and no transparency log."""

import base64
import gzip
import hashlib
import json
import os
import shutil
import subprocess
from pathlib import Path

import pytest

from agentworld_supervisor.ports import free_port
from release_chart import ROOT, write_chart
from tests.chart.toolsets import find_toolsets, require
from tests.programs import require_program
from tests.unit.test_image_contents import tar
from tests.waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.skipif(not shutil.which("jq"), reason="install jq, for hack/publish")]

TOOLSET = find_toolsets()[0]  # During a test, the cache directory is another one.
DIST = Path("1.2.3")
PUBLISH = f"./publish {DIST} --key right.key --signing-config services.json --trusted-root root.json"
OFFLINE = "--insecure-ignore-tlog --trusted-root root.json"


def attempt(command):
    return subprocess.run(["bash", "-c", command], capture_output=True, text=True, check=False)


def run(command):
    result = attempt(command)
    assert result.returncode == 0, result.stderr
    return result.stdout


def assert_fails(command, message):
    result = attempt(command)
    assert result.returncode != 0
    assert message in result.stderr


def write_image(part, architecture, *, content="first build"):
    layer = tar({part: content})
    rootfs = {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer).hexdigest()}"]}
    config = json.dumps({"os": "linux", "architecture": architecture, "rootfs": rootfs})
    archive = tar({"layer": layer, "config": config, "manifest.json": '[{"Config": "config", "Layers": ["layer"]}]'})
    (DIST / f"{part}-{architecture}.tar.gz").write_bytes(gzip.compress(archive))
    sbom = {"bomFormat": "CycloneDX", "components": [{"name": architecture, "purl": f"pkg:generic/{architecture}"}]}
    (DIST / f"{part}-{architecture}.cdx.json").write_text(json.dumps(sbom))


def write_checksums():
    run(f"cd {DIST} && sha256sum *gz *.cdx.json >SHA256SUMS")


def read_sbom_names(reference):
    envelopes = run(f"cosign verify-attestation --key right.pub {OFFLINE} --type cyclonedx {reference}")
    statement = json.loads(base64.b64decode(json.loads(envelopes.splitlines()[0])["payload"]))
    return [component["name"] for component in statement["predicate"]["components"]]


@pytest.fixture
def address(tmp_path, monkeypatch):
    """Prepare a release and two keys in the working directory, and return the address of its registry."""
    address = f"127.0.0.1:{free_port()}"
    helm = require(TOOLSET, "helm").path("helm")
    for program in (require_program("cosign"), require_program("crane"), helm, ROOT / "hack/publish"):
        (tmp_path / Path(program).name).symlink_to(program)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("COSIGN_PASSWORD", "")
    monkeypatch.setenv("TUF_MIRROR", f"http://{address}")  # Otherwise cosign may contact Sigstore.
    run("cosign signing-config create --out services.json && cosign trusted-root create --out root.json")
    for name in ("right", "wrong"):
        run(f"cosign generate-key-pair --output-key-prefix {name}")
    write_chart(Path("chart"), address, source_url="")
    run(f"helm package chart --version {DIST} --destination {DIST}")
    for part in ("node", "operator"):
        for architecture in ("amd64", "arm64"):
            write_image(part, architecture)
    write_checksums()
    return address


@pytest.fixture
def registry(address):
    with subprocess.Popen(["crane", "registry", "serve", "--address", address], stderr=subprocess.DEVNULL) as server:
        try:
            wait_until(lambda: attempt(f"crane catalog {address}").returncode == 0, "the registry")
            yield address
        finally:
            server.kill()


def test_a_second_run_completes_a_release_but_cannot_change_it(registry):
    names = [f"{registry}/{name}" for name in ("agent-world/node", "agent-world/operator", "charts/agent-world")]
    node, operator, chart = (f"{name}:{DIST}" for name in names)
    outage = 'cosign() { [[ $* != *operator@* ]] && command cosign "$@"; }; export -f cosign'
    assert_fails(f"{outage}; {PUBLISH}", f"signing {names[1]}")
    run(f"crane digest {node}")
    assert_fails(f"crane manifest {chart}", "UNKNOWN")

    run(PUBLISH)
    for reference in (node, operator, chart):
        run(f"cosign verify --key right.pub {OFFLINE} {reference}")
        assert_fails(f"cosign verify --key wrong.pub {OFFLINE} {reference}", "no matching")
    run(f"cosign verify-blob --key right.pub {OFFLINE} --bundle {DIST}/SHA256SUMS.sigstore.json {DIST}/SHA256SUMS")
    assert read_sbom_names(node) == ["amd64", "arm64"]
    assert read_sbom_names(run(f"crane digest --full-ref --platform linux/arm64 {node}")) == ["arm64"]
    assert read_sbom_names(chart) == names[:2]

    show_digests = f"crane digest {node} && crane digest {operator} && crane digest {chart}"
    digests = run(show_digests)
    run(PUBLISH)
    write_image("operator", "arm64", content="second build")
    assert_fails(PUBLISH, "differ from SHA256SUMS")
    write_checksums()
    assert_fails(PUBLISH, f"{operator} exists with other content")
    run(f"helm package chart --version {DIST} --app-version other --destination {DIST}")
    write_checksums()
    assert_fails(PUBLISH, f"{chart} exists with other content")
    assert run(show_digests) == digests


def test_an_unreachable_registry_does_not_count_as_empty(address):
    assert_fails(PUBLISH, f"cannot read {address}")
