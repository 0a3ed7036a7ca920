"""The tag of a release, and the addresses in its chart. tests/integration/test_publish.py covers the registry."""

import re
import subprocess

import pytest
import yaml

from release_chart import parse_registry, write_chart
from tests.unit.test_project_files import VERSION, read

VERSION_FIELDS = [
    ("charts/agent-world/Chart.yaml", "version"),
    ("charts/agent-world/Chart.yaml", "appVersion"),
    ("clients/typescript/package.json", "version"),
]


@pytest.fixture
def checkout(tmp_path):
    """Copy the files that `hack/release check` reads, ready for the release 1.2.3."""
    for name in ("hack/release", "pyproject.toml", *dict(VERSION_FIELDS)):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(read(name).replace(VERSION, "1.2.3"))
    (tmp_path / "CHANGELOG.md").write_text("## 1.2.3\n")
    return tmp_path


def run_check(checkout, tag):
    command = ["bash", checkout / "hack/release", "check", tag]
    return subprocess.run(command, capture_output=True, text=True, check=False)


@pytest.mark.parametrize(
    ("tag", "heading", "error"),
    [
        ("v1.2.3", "1.2.3", ""),
        ("v1.2.3", "1.2.3 (2027-01-01)", ""),
        ("v1.2.30", "1.2.3", "use the tag v1.2.3"),
        ("", "1.2.3", "use the tag v1.2.3"),
        ("v1.2.3", "1.2.3 (unreleased)", "CHANGELOG.md"),
        ("v1.2.3", "1.2.30", "CHANGELOG.md"),
    ],
)
def test_the_tag_and_the_changelog_must_name_the_version(checkout, tag, heading, error):
    (checkout / "CHANGELOG.md").write_text(f"# Changelog\n\n## {heading}\n\n## 1.2.2\n")
    result = run_check(checkout, tag)
    assert result.returncode == (1 if error else 0)
    assert error in result.stderr


@pytest.mark.parametrize(("name", "field"), VERSION_FIELDS)
def test_a_package_with_the_previous_version_stops_the_release(checkout, name, field):
    path = checkout / name
    path.write_text(re.sub(rf"({field}\W+)1\.2\.3", r"\g<1>1.2.2", path.read_text()))
    result = run_check(checkout, "v1.2.3")
    assert result.returncode == 1
    assert f"{name} has {field} '1.2.2'" in result.stderr


@pytest.mark.parametrize("version", ["1.2.3rc1", "1.2.3-rc.1"])
def test_a_pre_release_is_refused_before_anything_is_built(checkout, version):
    (checkout / "pyproject.toml").write_text(f'version = "{version}"\n')
    result = run_check(checkout, f"v{version}")
    assert result.returncode == 1
    assert "use MAJOR.MINOR.PATCH" in result.stderr


@pytest.mark.parametrize("text", ["example", "example/team", "example.com/a b", "example.com/node:1"])
def test_a_registry_is_a_host_with_an_optional_path(text):
    with pytest.raises(SystemExit, match="use a host"):
        parse_registry(text)


def test_the_released_chart_points_to_the_released_images(tmp_path):
    target = tmp_path / "chart"
    write_chart(target, parse_registry("oci://example.com/Team/"), source_url="https://example.com/source")
    chart, values = (yaml.safe_load((target / name).read_text()) for name in ("Chart.yaml", "values.yaml"))
    assert values["global"]["imageRegistry"] == "example.com/team"
    assert [entry["image"] for entry in yaml.safe_load(chart["annotations"]["artifacthub.io/images"])] == [
        f"example.com/team/{image['repository']}:{chart['appVersion']}"
        for image in (values["node"]["image"], values["image"])
    ]
    assert "name: worlds.agentworld.dev" in chart["annotations"]["artifacthub.io/crds"]
    readme = (target / "README.md").read_text()
    assert "oci://example.com/team/charts/agent-world" in readme
    assert "../" not in readme
