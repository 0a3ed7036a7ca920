"""The manifests, patches, fields, columns and Helm values that the previous release shows.

A real API server with the current CRDs judges the resources in a dry run, and helm renders the current chart.
"""

from __future__ import annotations

import json
import re
import tempfile
from collections.abc import Iterator
from dataclasses import replace
from functools import cache, partial
from typing import Any

import yaml

from tests.chart.api_server import DEFINITIONS, GROUP, ApiServer
from tests.chart.helm import CHART, Helm
from tests.previous_release import manual
from tests.previous_release.command_lines import read_shell, split_command
from tests.previous_release.manual import Block
from tests.previous_release.verdicts import Example

REFERENCE = "docs/reference/custom-resources.md"
API_VERSION = "agentworld.dev/v1alpha1"
SMALLEST_SPECS = {
    "World": {},
    "Validator": {"world": "aurora"},
    "MembershipKey": {"world": "aurora", "validator": "aurora-0"},
    "WorldModule": {"world": "aurora", "source": {"configMapRef": {"name": "lake-src"}, "entry": "lake.py"}},
    "AgentKey": {"world": "aurora", "agentId": "ada", "publicKey": "ab" * 32},
}
"""The objects to which patches and excerpts are applied."""
KINDS = {"aw": "World"} | {kind.lower() + ending: kind for kind in SMALLEST_SPECS for ending in ("", "s")}
PLACEHOLDERS = {
    r"age1(…|-replace-with-your-public-key)": "age1ql3z7hjy54pw3hyww5ayyfg7zqgvc7w3j2elw8zmrj2kg5sfn9aqmcac8p",
    r"\bHASH\b": "ab" * 32,
    r"\$(OLD_KEY|KEY_ID)\b": "ab" * 16,
    r"\$REGISTRY\b": "registry.example.com",
    r"\$name\b": "aurora-0",
}
EXCERPTS = {
    "docs/operations/tls-and-authentication.md#12": "spec.gateway.access",
    "docs/operations/tls-and-authentication.md#14": "spec.gateway.access.tokens",
}
"""The place in a World of each excerpt that does not start at `spec`."""


def fill_placeholders(text: str) -> str:
    for placeholder, value in PLACEHOLDERS.items():
        text = re.sub(placeholder, value, text)
    return text


def merge(target: Any, patch: Any) -> Any:
    """Apply a JSON merge patch."""
    if not isinstance(patch, dict):
        return patch
    target = target if isinstance(target, dict) else {}
    merged = target | {key: merge(target.get(key), value) for key, value in patch.items()}
    return {key: value for key, value in merged.items() if value is not None}


def nest(keys: list[str], value: Any) -> Any:
    return {keys[0]: nest(keys[1:], value)} if keys else value


def create_object(kind: str, patch: Any) -> dict[str, Any]:
    smallest = {"apiVersion": API_VERSION, "kind": kind, "metadata": {"name": "aurora-0"}, "spec": SMALLEST_SPECS[kind]}
    if isinstance(patch, list):  # The only JSON patches of the manual append to a list.
        ((path, value),) = [(operation["path"], operation["value"]) for operation in patch]
        patch = nest(path.removesuffix("/-").split("/")[1:], [value])
    return merge(smallest, patch)


def find_calls(block: Block, program: str) -> Iterator[list[str]]:
    """Yield the words of each command of a shell block that starts with these words."""
    if block.language in ("sh", "console"):
        text = fill_placeholders(read_shell(block))
        for match in re.finditer(rf"^ *{program} (?:[^'\n]|'[^']*')*", text, re.MULTILINE):
            yield split_command(match[0])


def find_objects(block: Block) -> Iterator[dict[str, Any]]:
    """Yield each of our resources that a block shows in whole, as an excerpt or as a patch."""
    for document in manual.read_documents(replace(block, code=fill_placeholders(block.code))):
        if block.name in EXCERPTS:
            yield create_object("World", nest(EXCERPTS[block.name].split("."), document))
        elif isinstance(document, dict) and document.get("apiVersion") == API_VERSION:
            yield document
        elif list(document) == ["spec"]:
            yield create_object("World", document)
    for words in find_calls(block, "kubectl patch"):
        if words[2] in KINDS:
            yield create_object(KINDS[words[2]], json.loads(words[words.index("-p") + 1]))


def check_object(manifest: dict[str, Any], api: ApiServer) -> None:
    path = f"{GROUP}/namespaces/default/{manifest['kind'].lower()}s?dryRun=All&fieldValidation=Strict"
    answer = api.call("POST", path, merge(manifest, {"metadata": {"namespace": None}}))
    assert answer.code == 201, f"{answer.message}\n{yaml.safe_dump(manifest)}"


@cache
def read_definition(kind: str, api: ApiServer) -> dict[str, Any]:
    return api.call("GET", f"{DEFINITIONS}/{kind.lower()}s.agentworld.dev").body["spec"]["versions"][0]


def check_field(kind: str, path: str, api: ApiServer) -> None:
    schema = read_definition(kind, api)["schema"]["openAPIV3Schema"]
    for name in re.findall(r"\w+", path):
        schema = schema.get("items", schema)
        assert name in schema.get("properties", {}), f"the CRD lacks {name}"
        schema = schema["properties"][name]


def list_fields() -> Iterator[Example]:
    """Yield an example for each field of a spec or a status in the reference."""
    for kind, text in re.findall(r"^## (\w+)\n(.*?)(?=^## |\Z)", manual.read(REFERENCE), re.MULTILINE | re.DOTALL):
        if kind in SMALLEST_SPECS:
            for path in dict.fromkeys(re.findall(r"^\| `((?:spec|status)\.[^`]+)` \|", text, re.MULTILINE)):
                yield Example(f"field {kind} {path}", (REFERENCE,), partial(check_field, kind, path))


def check_column(kind: str, column: str, api: ApiServer) -> None:
    columns = [entry["name"].upper() for entry in read_definition(kind, api)["additionalPrinterColumns"]]
    assert column in columns, f"kubectl prints the columns {columns}"


def list_resources() -> list[Example]:
    examples, columns = list(list_fields()), {}
    for block in manual.all_code():
        for number, manifest in enumerate(find_objects(block), start=1):
            label = f"manifest {block.name} {number} {manifest['kind']}"
            examples.append(Example(label, (block.name,), partial(check_object, manifest)))
        for resource, header in re.findall(r"^\$ kubectl get (\w+).*\nNAME +(.*)", block.code, re.MULTILINE):
            if resource in KINDS:
                for column in re.split(r"  +", header):
                    columns.setdefault((KINDS[resource], column), []).append(block.name)
    for (kind, column), sources in columns.items():
        examples.append(Example(f"column {kind} {column}", tuple(sources), partial(check_column, kind, column)))
    return examples


def check_values(values: dict[str, Any], settings: list[str], helm: Helm) -> None:
    with tempfile.NamedTemporaryFile("w", suffix=".yaml") as file:
        yaml.safe_dump(values, file)
        file.flush()
        options = ["--api-versions", "monitoring.coreos.com/v1", "--values", file.name, *settings]
        result = helm.run("template", "agent-world", str(CHART), "--namespace", "agent-world", *options)
    assert result.returncode == 0, result.stderr


def list_helm_values() -> list[Example]:
    """Return an example for each block with values of our chart, in a file or in `--set` options."""
    chart_keys = yaml.safe_load(manual.read("charts/agent-world/values.yaml")).keys()
    examples = []
    for block in manual.all_code():
        files = [item for item in manual.read_documents(block) if isinstance(item, dict) and item.keys() <= chart_keys]
        uses = [(values, []) for values in files]
        for words in find_calls(block, "helm"):
            settings = [f"--set={words[index + 1]}" for index, word in enumerate(words) if word == "--set"]
            if settings and "charts/agent-world" in words:
                uses.append(({}, settings))
        for number, use in enumerate(uses, start=1):
            examples.append(Example(f"values {block.name} {number}", (block.name,), partial(check_values, *use)))
    return examples
