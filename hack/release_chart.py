"""Copy the Helm chart to a directory, and add the addresses that only a release knows.

Usage: [REGISTRY=ghcr.io/OWNER] [SOURCE_URL=https://github.com/OWNER/NAME] hack/release_chart.py DIRECTORY

The chart names its images by tag. A default digest would silently override a user's `image.tag`, and would not exist in
a mirror that has only one architecture.
"""

import os
import re
import shutil
import sys
from pathlib import Path

import yaml

ROOT = Path(__file__).resolve().parents[1]


def write_chart(target: Path, registry: str, *, source_url: str) -> None:
    """Write the chart with its Artifact Hub metadata. An empty address leaves the chart's default in place."""
    shutil.copytree(ROOT / "charts/agent-world", target)
    chart = yaml.safe_load((target / "Chart.yaml").read_text(encoding="utf-8"))
    version = chart["version"]
    crds = [_describe_crd(path) for path in sorted(ROOT.glob("crds/*.yaml"))]
    chart["annotations"]["artifacthub.io/crds"] = yaml.safe_dump(crds)
    if registry:
        images = [{"name": part, "image": f"{registry}/agent-world/{part}:{version}"} for part in ("node", "operator")]
        chart["annotations"]["artifacthub.io/images"] = yaml.safe_dump(images)
        # Edit the text, so that `helm show values` keeps the comments.
        _replace(target / "values.yaml", 'imageRegistry: ""', f'imageRegistry: "{registry}"')
        command = (
            f"helm upgrade --install agent-world oci://{registry}/charts/agent-world --version {version} "
            "-n agent-world --create-namespace --wait"
        )
        _replace(target / "README.md", r"(?s)\[Build the two images.*?\n```\n", f"```sh\n{command}\n```\n")
    if source_url:
        chart |= {"home": source_url, "sources": [source_url]}
        _replace(target / "README.md", r"\(\.\./\.\./", f"({source_url}/blob/v{version}/")
    (target / "Chart.yaml").write_text(yaml.safe_dump(chart), encoding="utf-8")


def _describe_crd(path: Path) -> dict[str, str]:
    crd = yaml.safe_load(path.read_text(encoding="utf-8"))
    kind = crd["spec"]["names"]["kind"]
    stored = next(version for version in crd["spec"]["versions"] if version["storage"])
    return {
        "kind": kind,
        "displayName": kind,
        "name": crd["metadata"]["name"],
        "version": stored["name"],
        "description": stored["schema"]["openAPIV3Schema"]["description"],
    }


def _replace(path: Path, pattern: str, replacement: str) -> None:
    text, count = re.subn(pattern, replacement, path.read_text(encoding="utf-8"))
    if not count:
        sys.exit(f"release: the chart's {path.name} no longer matches {pattern}; update hack/release_chart.py")
    path.write_text(text, encoding="utf-8")


def parse_registry(text: str) -> str:
    """Return the prefix of the image names. GitHub's owner names may have capitals, which image names may not."""
    registry = re.sub(r"^(oci|https)://", "", text.strip().lower()).rstrip("/")
    if registry and not re.fullmatch(r"(localhost|[\w-]+(\.[\w-]+)+|[\w.-]+:\d+)(/[\w.-]+)*", registry):
        sys.exit(f"release: REGISTRY is {text!r}; use a host and an optional path, such as ghcr.io/example")
    return registry


if __name__ == "__main__":
    write_chart(
        Path(sys.argv[1]),
        parse_registry(os.environ.get("REGISTRY", "")),
        source_url=os.environ.get("SOURCE_URL", "").rstrip("/"),
    )
