"""`kubectl explain` describes every status field that the README or a guide names.

A page rarely states the kind of a field, and often omits its parents. A name in a code span or code block therefore
counts for every kind and every status field that it can stand for:

- A path, such as ``status.storage.holders`` or ``storage.holders``, stands for the fields whose paths end with it.
- A name in camelCase, such as ``appliedBy``, stands for all fields with that name.
- A single word, such as ``state`` or ``name``, has many other meanings. It counts only if the same section names its
  parent.
"""

import re
from functools import cache

import pytest

from tests.chart.crd import FILES, ROOT, schema
from tests.chart.test_crd_size import walk

CODE = re.compile(r"```.*?```|`[^`]+`", re.DOTALL)
SECTION = re.compile(r"(?:```.*?```|(?!\n#+ ).)+", re.DOTALL)
SUBSCRIPT = re.compile(r"\[([^][]*)\]")
PATH = re.compile(r"\w+(?:\.\w+)*")


@cache
def find_status_fields(kind: str) -> dict[str, str]:
    """Return the description of each status field in a kind's CRD, by the path that `kubectl explain` takes."""
    fields = walk(schema(kind)["properties"]["status"], "status")
    return {path.replace("[]", ""): field.get("description", "") for path, field in fields if not path.endswith("[]")}


def with_parents(path: str) -> set[str]:
    """Return a path and its parents that have a dot. The word "status" alone is usually the command."""
    parts = path.split(".")
    return {path} | {".".join(parts[:end]) for end in range(2, len(parts))}


@cache
def parse_names(page: str) -> list[set[str]]:
    """Return the names and dotted paths in the code of each section of a Markdown page, with their parents."""
    sections = []
    for section in SECTION.findall(page):
        code = " ".join(CODE.findall(section))
        # `keys[?(@.generation==2)].state` has the path keys.state, and the name generation in its subscript.
        parts = [SUBSCRIPT.sub("", code), *SUBSCRIPT.findall(code)]
        sections.append({prefix for path in PATH.findall(" ".join(parts)) for prefix in with_parents(path)})
    return sections


def find_named_fields(page: str, kind: str) -> set[str]:
    """Return the paths of the status fields of a kind that a Markdown page names, and of their parents."""
    fields, named = find_status_fields(kind), set[str]()
    for names in parse_names(page):
        in_section = set[str]()
        # Parents come first, so a word is looked up after its parent.
        for path in fields:
            parts = path.split(".")
            suffixes = {".".join(parts[start:]) for start in range(len(parts))}
            parent, _, name = path.rpartition(".")
            if name.islower() and parent not in in_section:
                suffixes.remove(name)
            if suffixes & names:
                in_section |= with_parents(path)
        named |= in_section
    return named


@cache
def read_guides() -> dict[str, str]:
    """Return the text of the README and of each page outside the reference and the developer's pages, by path."""
    docs = ROOT / "docs"
    pages = [page for page in docs.rglob("*.md") if page.relative_to(docs).parts[0] not in ("reference", "develop")]
    return {str(page.relative_to(ROOT)): page.read_text("utf-8") for page in (ROOT / "README.md", *sorted(pages))}


@pytest.mark.parametrize("kind", FILES)
def test_every_status_field_that_a_guide_names_is_described(kind):
    descriptions = find_status_fields(kind)
    named = {path: name for name, page in read_guides().items() for path in find_named_fields(page, kind)}
    assert "status.conditions.message" in named
    undescribed = sorted(f"{path} ({name})" for path, name in named.items() if not descriptions[path])
    assert undescribed == [], "add them to STATUS_IN_GUIDES in hack/reference/crd_size.py; run hack/generate-resources"


@pytest.mark.parametrize(
    ("page", "expected"),
    [
        ("`status.storage.holders`", "storage storage.holders"),
        ("`storage.holders`", "storage storage.holders"),
        ("`bucketComplete: true`", "storage storage.bucketComplete"),
        ("`appliedBy`", "directory directory.appliedBy revocations revocations.appliedBy"),
        ("`status.evidence[].proof`", "evidence evidence.proof"),
        ("`status.alerts.counters.dead`", "alerts alerts.counters alerts.counters.dead"),
        ("`wanted` in the World's\n`status.storage`", "storage storage.wanted"),
        ('`{.status.conditions[?(@.type=="Ready")].reason}`', "conditions conditions.type conditions.reason"),
        ("`{range .status.parties[*]}{.weight}{end}`", "parties parties.weight"),
        ("```sh\njq '.status.replay[] |\n# A comment\nselect(.pending > 0)'\n```", "replay replay.pending"),
        ("`agentworld status` and `access: {anonymous: None}`", ""),
        ("`status.storage`\n\n## Another section\n\n`wanted`", "storage"),
        ("`spec.backup.recoveryPoint`, `spec.gateway.access.tokens`, `height`, and bucketTime in prose", ""),
    ],
)
def test_each_way_to_name_a_field_is_recognized(page, expected):
    assert find_named_fields(page, "World") == {f"status.{path}" for path in expected.split()}
