"""The tag of a release, and the addresses in its chart. tests/integration/test_publish.py covers the registry."""

import shutil
import subprocess

import pytest
import yaml

from release_chart import ROOT, parse_registry, write_chart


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
def test_the_tag_and_the_changelog_must_name_the_version(tmp_path, tag, heading, error):
    (tmp_path / "hack").mkdir()
    script = shutil.copy(ROOT / "hack/release", tmp_path / "hack")
    (tmp_path / "pyproject.toml").write_text('[project]\nversion = "1.2.3"\n[tool.other]\nversion = "0.8.1"\n')
    (tmp_path / "CHANGELOG.md").write_text(f"# Changelog\n\n## {heading}\n\n## 1.2.2\n")
    result = subprocess.run(["bash", script, "check", tag], capture_output=True, text=True, check=False)
    assert result.returncode == (1 if error else 0)
    assert error in result.stderr


@pytest.mark.parametrize("text", ["example", "example/team", "example.com/a b", "example.com/node:1"])
def test_a_registry_is_a_host_with_an_optional_path(text):
    with pytest.raises(SystemExit, match="use a host"):
        parse_registry(text)


@pytest.mark.slow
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
