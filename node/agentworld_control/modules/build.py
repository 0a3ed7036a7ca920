"""The input and the output of a module build.

The operator runs the build in a pod and reads the result from the pod's log. The result is compressed CBOR in base64,
on short lines with a prefix, so that warnings on stderr can appear between them. The pod has run the user's code, so
the decoder limits and validates everything that it reads.
"""

from __future__ import annotations

import base64
import functools
import json
import zlib
from collections.abc import Mapping

from agentworld_client.governance.client import manifest_for
from agentworld_client.scripts.build_warnings import MAX_WARNING_LENGTH, MAX_WARNINGS
from agentworld_core.codec import Value, decode_value, encode_value
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError
from agentworld_core.hashing import content_id
from agentworld_core.world.modules.apply import MAX_ARTIFACT_BYTES
from agentworld_core.world.modules.governance import MAX_CHANGES_BYTES
from agentworld_core.world.modules.provenance import release_of

MAX_OUTPUT_BYTES = 6 * 1024 * 1024
MAX_ERROR_LENGTH = 1500
_MAX_RESULT_BYTES = MAX_ARTIFACT_BYTES + MAX_CHANGES_BYTES
_PREFIX = b"agentworld-build-1 "
_LINE_LENGTH = 2048
_LOG_TAIL_BYTES = 400


class BuildFailed(AgentWorldError):
    """The source of a module has an error. Building the same source again gives the same error."""

    code = "build_failed"


class NoBuildOutput(BuildFailed):
    """A build ended without a valid result, for example because it ran out of memory. Another attempt may succeed."""

    code = "no_build_output"


@dataclass(frozen=True)
class BuiltModule:
    """A module's code and validated manifest. If ``is_script`` is set, the manifest's version is only a placeholder."""

    code: bytes
    manifest: dict[str, Value]
    is_script: bool = False
    warnings: tuple[str, ...] = ()

    @property
    def module_id(self) -> str:
        """The ID that the manifest declares."""
        return str(self.manifest["module_id"])

    @functools.cached_property
    def built_by(self) -> str:
        """The release that has built the module from Python, or an empty string for other WebAssembly."""
        return release_of(self.code)


def source_hash(files: Mapping[str, bytes], entry: str, parameters: Mapping[str, object]) -> str:
    """Return a hash of all inputs of a build, which does not depend on the order of files or parameters."""
    hashes = {name: content_id(content) for name, content in files.items()}
    return content_id(json.dumps([hashes, entry, dict(parameters)], sort_keys=True).encode())


def build_arguments(directory: str, entry: str, parameters: Mapping[str, object]) -> list[str]:
    """Return the arguments of the ``agentworld`` command that builds the source files in ``directory``."""
    # Kubernetes would expand $(NAME) and $$ in the arguments of a container.
    document = json.dumps(dict(parameters), sort_keys=True).replace("$", r"\u0024")
    return ["module", "pack", directory, f"--entry={entry}", f"--parameters={document}"]


def encode_build_output(result: BuiltModule | BuildFailed) -> str:
    """Encode the result of a build as ASCII text, for a log or for storage."""
    document: dict[str, Value]
    if isinstance(result, BuildFailed):
        # The end of a traceback has the failing line and the exception.
        document = {"error": str(result)[-MAX_ERROR_LENGTH:].encode(errors="replace").decode()}
    else:
        document = {"code": result.code, "manifest": result.manifest, "is_script": result.is_script}
        if result.warnings:
            document["warnings"] = [*result.warnings]
    text = base64.b64encode(zlib.compress(encode_value(document)))
    lines = [_PREFIX + text[start : start + _LINE_LENGTH] + b"\n" for start in range(0, len(text), _LINE_LENGTH)]
    return b"".join(lines).decode()


def decode_build_output(log: str | bytes, module_id: str) -> BuiltModule:
    """Return the module in the log of a build.

    Raises BuildFailed if the log reports an error or another module, and NoBuildOutput if it has no valid result.
    """
    data = log.encode(errors="replace") if isinstance(log, str) else log
    if len(data) > MAX_OUTPUT_BYTES:
        raise NoBuildOutput(f"the build printed more than {MAX_OUTPUT_BYTES} bytes", remedy="make the module smaller")
    text = b"".join(line.removeprefix(_PREFIX) for line in data.splitlines() if line.startswith(_PREFIX))
    if not text:
        tail = " ".join(data[-_LOG_TAIL_BYTES:].decode(errors="replace").split())
        remedy = "check that the node image is recent enough to have `agentworld module pack`"
        raise NoBuildOutput(f"the build ended without a result: {tail or 'its log is empty'}", remedy=remedy)
    try:
        result = _parse_result(text)
    except (AgentWorldError, ValueError, zlib.error) as error:
        message = f"the result of the build is invalid: {str(error)[:MAX_ERROR_LENGTH]}"
        raise NoBuildOutput(message, remedy="check the log of the build") from error
    if isinstance(result, BuildFailed):
        raise result
    return check_module_id(result, module_id)


def _parse_result(text: bytes) -> BuiltModule | BuildFailed:
    decompressor = zlib.decompressobj()
    data = decompressor.decompress(base64.b64decode(text, validate=True), _MAX_RESULT_BYTES)
    if not decompressor.eof:
        raise ValueError("it is truncated or too large")
    match decode_value(data, limit=_MAX_RESULT_BYTES):
        case {"error": str(message)}:
            return BuildFailed(message[-MAX_ERROR_LENGTH:])
        case {"code": bytes(code), "manifest": dict(manifest), "is_script": bool(is_script), **rest}:
            return BuiltModule(code, manifest_for(code, manifest), is_script, _parse_warnings(rest.get("warnings", [])))
    raise ValueError("it is neither a module nor an error")


def _parse_warnings(value: object) -> tuple[str, ...]:
    if not isinstance(value, list) or not all(isinstance(item, str) for item in value):
        raise ValueError("its warnings are not a list of strings")
    return tuple(str(item)[:MAX_WARNING_LENGTH] for item in value[:MAX_WARNINGS])


def check_module_id(module: BuiltModule, module_id: str) -> BuiltModule:
    """Return the module if it has the expected ID. Raises BuildFailed otherwise."""
    if module.module_id == module_id:
        return module
    fix = f"rename the entry to {module_id}.py" if module.is_script else f"set module_id to {module_id} in its manifest"
    raise BuildFailed(
        f"the source builds the module {module.module_id}, but this WorldModule manages {module_id}",
        remedy=f"{fix}, or recreate the WorldModule with spec.moduleId: {module.module_id}",
    )


def download_files(module: BuiltModule) -> dict[str, bytes]:
    """Return the files that a key holder passes to ``agentworld module publish``, by name."""
    manifest = json.dumps(module.manifest, indent=2, sort_keys=True).encode() + b"\n"
    return {f"{module.module_id}.wasm": module.code, f"{module.module_id}.json": manifest}
