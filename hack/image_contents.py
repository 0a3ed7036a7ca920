"""Print a CycloneDX software bill of materials (SBOM) for a container image.

Usage: hack/image_contents.py IMAGE.tar >IMAGE.cdx.json

The script reads the image archive directly. It lists the interpreter, the Debian, conda and Python packages, and the
components that the Python packages declare in their own SBOMs.
"""

from __future__ import annotations

import json
import re
import sys
import tarfile
from email.parser import HeaderParser
from pathlib import Path
from typing import Any

Component = dict[str, Any]
METADATA_PATH = re.compile(
    r"var/lib/dpkg/status(\.d/.*)?|.*\.dist-info/(METADATA|sboms/.*\.json)|.*/conda-meta/.*\.json"
    r"|usr/local/include/python[^/]*/patchlevel\.h"  # The official Python image's interpreter is not a package.
)


def main() -> None:
    """Print the SBOM of the `docker save` archive that is named on the command line."""
    by_purl = {component["purl"]: component for component in components(read_metadata_files(Path(sys.argv[1])))}
    document = {"bomFormat": "CycloneDX", "specVersion": "1.6", "version": 1}
    print(json.dumps(document | {"components": [by_purl[purl] for purl in sorted(by_purl)]}, indent=1))


def read_metadata_files(image: Path) -> dict[str, bytes]:
    """Return the package metadata files of an image by path, after applying all layers and their whiteouts."""
    files: dict[str, bytes] = {}
    with tarfile.open(image) as archive:
        for layer in json.loads(_read(archive, "manifest.json"))[0]["Layers"]:
            with tarfile.open(fileobj=archive.extractfile(layer)) as content:
                for member in content:
                    path = member.name.removeprefix("./")
                    directory, _, name = path.rpartition("/")
                    if name == ".wh..wh..opq":  # An opaque whiteout hides the directory's contents in earlier layers.
                        files = {old: data for old, data in files.items() if not old.startswith(f"{directory}/")}
                    elif name.startswith(".wh."):
                        deleted_path = f"{directory}/{name.removeprefix('.wh.')}"
                        files = {
                            old: data for old, data in files.items() if not f"{old}/".startswith(f"{deleted_path}/")
                        }
                    elif member.isfile() and METADATA_PATH.fullmatch(path):
                        files[path] = _read(content, member)
    return files


def components(files: dict[str, bytes]) -> list[Component]:
    """Return a CycloneDX component for each package that the metadata files describe."""
    packages: list[Component] = []
    for path, data in files.items():
        if path.endswith("/patchlevel.h"):
            (version,) = re.findall(r'#define\s+PY_VERSION\s+"(.+)"', data.decode())
            packages.append(_component("python", version, f"pkg:generic/python@{version}"))
            continue
        if "/conda-meta/" in path:
            record = json.loads(data)
            name, version = record["name"], record["version"]
            packages.append(_component(name, version, f"pkg:conda/{name}@{version}"))
            continue
        if path.endswith(".json"):
            parts = json.loads(data).get("components", [])
            packages += [_component(part["name"], part["version"], part["purl"]) for part in parts if "purl" in part]
            continue
        kind = "pypi" if path.endswith("METADATA") else "deb/debian"
        for paragraph in [data.decode()] if kind == "pypi" else data.decode().split("\n\n"):
            fields = HeaderParser().parsestr(paragraph)
            name, version = fields["Name"] or fields["Package"], fields["Version"]
            if name and version:
                packages.append(_component(name, version, f"pkg:{kind}/{name.lower()}@{version}"))
    return packages


def _component(name: str, version: str, purl: str) -> Component:
    # Drop the purl's qualifiers, which record where the package was built.
    return {"type": "library", "name": name, "version": version, "purl": purl.partition("?")[0]}


def _read(archive: tarfile.TarFile, member: str | tarfile.TarInfo) -> bytes:
    file = archive.extractfile(member)
    assert file is not None
    return file.read()


if __name__ == "__main__":
    main()
