"""Build container images with buildah, which needs no container engine, and export them as archives for containerd."""

import os
import shutil
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path

from .base_image import assemble, parse_base
from .binaries import Binaries
from .commands import DEFAULT_TIMEOUT_SECONDS, ClusterError, run, succeeds
from .debian import find
from .progress import step
from .settings import BUSYBOX_IMAGE, PAUSE_IMAGE, REPOSITORY
from .slots import locked

TARGETS = ("node", "operator")
_CERTIFICATES = Path("/etc/ssl/certs")
_APPLETS = (
    "sh",
    "cat",
    "chmod",
    "echo",
    "env",
    "ls",
    "mkdir",
    "nc",
    "nslookup",
    "rm",
    "sleep",
    "test",
    "touch",
    "wget",
)


def reference(image: str) -> str:
    """Return the full name of an image. The registry defaults to `localhost` and the tag to `latest`."""
    host = image.partition("/")[0]
    has_registry = "/" in image and (host == "localhost" or "." in host or ":" in host)
    name = image if has_registry else f"localhost/{image}"
    has_tag = ":" in name.rpartition("/")[2]
    return name if has_tag else f"{name}:latest"


def name_for_target(target: str, tag: str) -> str:
    """Return the image name for a target of our Dockerfile. Raise ClusterError for an unknown target."""
    if target not in TARGETS:
        raise ClusterError(f"unknown Dockerfile target {target!r}; available targets: {', '.join(TARGETS)}")
    return f"localhost/agent-world/{target}:{tag}"


def ensure_system_images(binaries: Binaries) -> None:
    """Create the archives of the two images that every node needs, unless they exist.

    Pod sandboxes run the pause image, and the volume provisioner's helper pods run busybox.
    """
    pause, busybox = binaries.images / "pause.tar", binaries.images / "busybox.tar"
    if pause.exists() and busybox.exists():
        return
    with (
        locked(binaries.root / "images.lock", waiting_for="another run to pack images"),
        step("images pause and busybox"),
    ):
        with tempfile.TemporaryDirectory() as staging:
            root = Path(staging, "pause")
            root.mkdir()
            shutil.copy2(binaries.bin / "pause", root / "pause")
            from_scratch(PAUSE_IMAGE, root, ["--entrypoint", '["/pause"]'])
            root = Path(staging, "busybox")
            (root / "bin").mkdir(parents=True)
            shutil.copy2(find("busybox") or "/bin/busybox", root / "bin" / "busybox")
            for applet in _APPLETS:
                (root / "bin" / applet).symlink_to("busybox")
            (root / "tmp").mkdir(mode=0o1777)
            from_scratch(BUSYBOX_IMAGE, root, ["--env", "PATH=/bin", "--cmd", "/bin/sh"])
        pack(PAUSE_IMAGE, pause)
        pack(BUSYBOX_IMAGE, busybox)


def ensure_base() -> str:
    """Create the base image of our Dockerfile unless it exists, and return its name."""
    base = parse_base((REPOSITORY / "Dockerfile").read_text())
    if not succeeds(_buildah("inspect", "--type", "image", base.name), seconds=DEFAULT_TIMEOUT_SECONDS):
        with step(f"image {base.name}"), tempfile.TemporaryDirectory() as staging:
            from_scratch(base.name, assemble(base, Path(staging)), ["--cmd", "python3"])
    return base.name


def build(target: str, tag: str, *, base: str) -> str:
    """Build one target of our Dockerfile with buildah, reusing cached layers, and return the image name."""
    name = name_for_target(target, tag)
    with step(f"image {name}"):
        run(
            [
                *_buildah("bud", "--quiet", "--layers", "--isolation=chroot", f"--target={target}", f"--tag={name}"),
                f"--build-arg=BASE={base}",
                *pip_build_args(os.environ),
                *_build_mounts(os.environ),
                f"--file={REPOSITORY / 'Dockerfile'}",
                REPOSITORY,
            ]
        )
    return name


def pip_build_args(environment: Mapping[str, str]) -> list[str]:
    """Return the user's pip settings as ``--build-arg`` options, which do not persist in the image."""
    names = ("PIP_CERT", "PIP_INDEX_URL", "PIP_FIND_LINKS", "PIP_DEFAULT_TIMEOUT")
    return [f"--build-arg={name}={environment[name]}" for name in names if environment.get(name)]


def ensure_archive(image: str, archive_dir: Path) -> Path:
    """Return the path of an archive that contains the image.

    ``image`` is either the path of a .tar or .oci file, or a name in buildah's store. A stored image is exported to
    ``archive_dir``, unless the archive there is up to date. Raise ClusterError if the file or the image does not exist.
    """
    if image.endswith((".tar", ".oci")):
        path = Path(image).resolve()
        if not path.is_file():
            raise ClusterError(f"file {path} does not exist")
        return path
    name = reference(image)
    if not succeeds(_buildah("inspect", "--type", "image", name), seconds=DEFAULT_TIMEOUT_SECONDS):
        raise ClusterError(f"buildah has no image {name}; build it with `image`, or specify a .tar file")
    target = archive_dir / (name.replace("/", "-").replace(":", "-") + ".tar")
    id_file = target.with_suffix(".id")
    image_id = run(_buildah("inspect", "--type", "image", "--format", "{{.FromImageID}}", name)).strip()
    if not (target.exists() and id_file.exists() and id_file.read_text() == image_id):
        with step(f"packing {name}"):
            pack(name, target)
        id_file.write_text(image_id)
    return target


def add_name(name: str, alias: str) -> None:
    """Give an image in buildah's store another name."""
    run(_buildah("tag", name, alias))


def pack(name: str, target: Path) -> None:
    """Export an image from buildah's store to an archive, which is replaced atomically."""
    target.parent.mkdir(parents=True, exist_ok=True)
    temporary = target.with_suffix(f".{os.getpid()}.new")
    run(_buildah("push", "--quiet", name, f"docker-archive:{temporary}:{name}"))
    temporary.replace(target)


def from_scratch(name: str, content: Path, settings: Sequence[str]) -> None:
    """Create an image that contains only the given directory or archive. ``settings`` go to ``buildah config``."""
    container = run(_buildah("from", "scratch")).strip()
    try:
        run(_buildah("add", "--quiet", container, str(content), "/"))
        run(_buildah("config", *settings, container))
        run(_buildah("commit", "--quiet", container, name))
    finally:
        run(_buildah("rm", container))


def _build_mounts(environment: Mapping[str, str]) -> list[str]:
    """Return the ``--volume`` options that mount the host's CA certificates and local wheel directories for pip."""
    paths = [
        _CERTIFICATES,
        *(Path(word) for word in environment.get("PIP_FIND_LINKS", "").split() if word.startswith("/")),
    ]
    certificate = Path(environment.get("PIP_CERT") or _CERTIFICATES / "ca-certificates.crt")
    if certificate.is_file() and _CERTIFICATES not in certificate.parents:
        paths.append(certificate)
    return [f"--volume={path}:{path}:ro" for path in paths if path.exists()]


def _buildah(*arguments: str) -> list[str]:
    driver = os.environ.get("STORAGE_DRIVER", "overlay")
    return ["buildah", "--storage-driver", driver, *arguments]
