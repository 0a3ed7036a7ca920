"""Listing the packages in a release image, for its software bill of materials."""

import io
import json
import tarfile

from image_contents import components, read_metadata_files


def tar(files: dict[str, str | bytes]) -> bytes:
    data = io.BytesIO()
    with tarfile.open(fileobj=data, mode="w") as archive:
        for name, text in files.items():
            content = text if isinstance(text, bytes) else text.encode()
            member = tarfile.TarInfo(name)
            member.size = len(content)
            archive.addfile(member, io.BytesIO(content))
    return data.getvalue()


def test_components_include_debian_python_and_bundled_packages_but_not_deleted_ones(tmp_path):
    site = "opt/agent-world/lib/python3.11/site-packages"
    openssl = {"components": [{"name": "openssl", "version": "4.0", "purl": "pkg:generic/openssl@4.0?download_url=x"}]}
    base = tar(
        {
            "var/lib/dpkg/status": "Package: libc6\nVersion: 2.36-9\n\nPackage: gone\nVersion: 1\n",
            "usr/local/include/python3.15/patchlevel.h": '#define PY_VERSION     "3.15.2"\n#define PY_VERSION_HEX 1\n',
            "opt/python/conda-meta/python-3.15.1-0.json": '{"name": "python", "version": "3.15.1"}',
            f"{site}/pip-1.0.dist-info/METADATA": "Name: pip\nVersion: 1.0\n",
            f"{site}/old-1.0.dist-info/METADATA": "Name: old\nVersion: 1.0\n",
        }
    )
    ours = tar(
        {
            "var/lib/dpkg/status": "Package: libc6\nVersion: 2.36-9\nDescription: of C\n with more\n",
            f"{site}/.wh.pip-1.0.dist-info": "",
            f"{site}/old-1.0.dist-info/.wh.METADATA": "",
            f"{site}/cryptography-50.0.dist-info/METADATA": "Name: cryptography\nVersion: 50.0\n\nName: no field\n",
            f"{site}/cryptography-50.0.dist-info/sboms/sbom.json": json.dumps(openssl),
        }
    )
    image = tmp_path / "node.tar"
    image.write_bytes(tar({"a.tar": base, "b.tar": ours, "manifest.json": '[{"Layers": ["a.tar", "b.tar"]}]'}))
    assert sorted(component["purl"] for component in components(read_metadata_files(image))) == [
        "pkg:conda/python@3.15.1",
        "pkg:deb/debian/libc6@2.36-9",
        "pkg:generic/openssl@4.0",
        "pkg:generic/python@3.15.2",
        "pkg:pypi/cryptography@50.0",
    ]
