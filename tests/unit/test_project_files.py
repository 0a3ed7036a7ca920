"""Check that the version and the project's conventional files agree with the rest of the repository."""

import json
import re
import tomllib
from pathlib import Path

import pytest
import yaml

from agentworld_core.world.modules.provenance import CURRENT_RELEASE

pytestmark = pytest.mark.quick


ROOT = Path(__file__).parents[2]


def read(name: str | Path) -> str:
    return (ROOT / name).read_text(encoding="utf-8")


VERSION = tomllib.loads(read("pyproject.toml"))["project"]["version"]


def test_all_packages_have_the_same_version():
    """hack/release tags the images with the Python package's version, and the chart pulls them by its appVersion."""
    chart = yaml.safe_load(read("charts/agent-world/Chart.yaml"))
    versions = {
        "Chart.yaml version": chart["version"],
        "Chart.yaml appVersion": chart["appVersion"],
        "clients/typescript/package.json": json.loads(read("clients/typescript/package.json"))["version"],
    }
    assert versions == dict.fromkeys(versions, VERSION)


def test_the_manual_builds_the_image_tag_that_the_chart_pulls():
    pages = [ROOT / "README.md", *ROOT.glob("docs/**/*.md")]
    tags = {
        (str(page.relative_to(ROOT)), tag)
        for page in pages
        for tag in re.findall(r"agent-world/[\w${}]+:(\d+\.\d+\.\d+)", read(page))
    }
    assert tags, "no page shows how to build the images"
    assert {(page, tag) for page, tag in tags if tag != VERSION} == set()


def test_the_manual_waits_for_the_release_that_a_new_build_reports():
    assert re.findall(r"builtBy}'=(\S+)", read("docs/operations/upgrades.md")) == [CURRENT_RELEASE]


def test_the_changelog_starts_with_the_current_version():
    assert re.findall(r"^## (\d\S*)", read("CHANGELOG.md"), flags=re.MULTILINE)[0] == VERSION


def test_the_workflows_call_existing_make_targets():
    workflows = [yaml.safe_load(read(path)) for path in ROOT.glob(".github/workflows/*.yml")]
    jobs = [job for workflow in workflows for job in workflow["jobs"].values()]
    scripts = "\n".join(step.get("run", "") for job in jobs for step in job.get("steps", []))
    called = set(re.findall(r"\bmake (\w[\w-]*)", scripts))
    assert called, "the workflows call no make target"
    assert called <= set(re.findall(r"^([\w-]+):", read("Makefile"), flags=re.MULTILINE))
