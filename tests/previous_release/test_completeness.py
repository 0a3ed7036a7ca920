"""Each block and file of the previous release is run, checked, or left out for a reason that is stated here."""

import re
from collections import Counter
from fnmatch import fnmatchcase

from tests.previous_release import command_lines, manifests, manual, python_names
from tests.previous_release.sessions import SESSIONS
from tests.previous_release.terminal import list_paths
from tests.previous_release.verdicts import find_stale_entries, read_breaks
from tests.readme import ROOT

STEPS = [step for session in SESSIONS.values() for step in session.steps]
CHECKS = [
    *python_names.list_examples(),
    *command_lines.list_examples(),
    *manifests.list_resources(),
    *manifests.list_helm_values(),
]
IDS = [example.id for example in (*STEPS, *CHECKS) if example.id]
RUN = {source for step in STEPS for source in step.sources}
RUN |= {path for session in SESSIONS.values() for path in list_paths(session.files)}
CHECKED = {source for example in CHECKS for source in example.sources}

PROGRAMS = {"python", "py", "js", "ts", "c", "wasm"}
SHELLS = {"sh", "console"}
DATA = {"text", "txt", "json", "mermaid", "diff"}
"""Outputs, pictures, and the inputs of programs. A command in them is checked."""
OTHER_TOOLS = {"caddyfile", "nginx", "promql", "sql", "lua", "cfg", "html", "h"}
PAGES_FOR_ONE_MACHINE = ("README.md", "docs/getting-started/", "docs/guides/")
"""The shell blocks of other pages are not required to run, because most need a cluster or a damaged world."""

NOT_RUN = {
    "is a signature": ["docs/reference/python-api.md#*"],
    "needs a cluster": [
        "README.md#[5789]",
        "README.md#1[0-3]",
        "*/kubernetes-quickstart.md#*",
        "*/deploying-rules.md#1",
        "*/deploying-rules.md#14",
        "*/forks.md#6",
    ],
    "builds or installs the release itself": ["README.md#1", "*/installation.md#*", "*/typescript-agents.md#1"],
    "needs a compiler; the modules that the release compiled do run": [
        "*/compiled-rules.md#[123568]",
        "examples/modules/*.c",
        "examples/modules/*.ts",
        "*/typescript-agents.md#10",
    ],
    "needs an agent framework, and imports nothing of ours": ["examples/models/with_*.py"],
    "needs rules that the page does not show": ["*/compiled-rules.md#1[23]", "*/testing-rules.md#8"],
    "needs a gateway with a public certificate": ["*/python-agents.md#1", "*/typescript-agents.md#5"],
    "only sets variables": ["*/town-tutorial.md#1", "*/llm-agents.md#9", "*/local-world.md#2"],
    "uses nothing of ours": ["docs/reference/alerts.md#3", "*/experiments.md#19", "*/llm-agents.md#14"],
}
"""The reasons for which a program or a session does not run. Its commands, imports and manifests are still checked."""
EXCERPTS_FOR_OTHER_TOOLS = {
    "docs/operations/agents-on-kubernetes.md#6",
    "docs/operations/agents-on-kubernetes.md#8",
    "docs/operations/tls-and-authentication.md#3",
    "docs/reference/alerts.md#1",
    "examples/gitops/name-references.yaml",
    "examples/sso/oauth2-proxy.yaml",
}


def is_listed(name, patterns):
    return any(fnmatchcase(name, pattern) for pattern in patterns)


def must_run(block):
    is_session = block.language in SHELLS and block.name.startswith(PAGES_FOR_ONE_MACHINE)
    return is_session or block.language in PROGRAMS


def test_each_language_has_a_rule():
    assert {block.language for block in manual.all_code()} <= PROGRAMS | SHELLS | DATA | OTHER_TOOLS | {"yaml"}


def test_each_program_and_session_is_run_or_has_a_reason():
    patterns = [pattern for group in NOT_RUN.values() for pattern in group]
    left_out = [block.name for block in manual.all_code() if must_run(block) and block.name not in RUN]
    assert [name for name in left_out if not is_listed(name, patterns)] == []
    assert [pattern for pattern in patterns if not any(fnmatchcase(name, pattern) for name in left_out)] == []


def test_each_yaml_is_checked_unless_it_is_for_another_tool():
    left_out = [block for block in manual.all_code() if block.language == "yaml" and block.name not in CHECKED]
    without_our_kinds = [
        block.name
        for block in left_out
        if all("apiVersion" in item and "agentworld" not in item["apiVersion"] for item in manual.read_documents(block))
    ]
    assert {block.name for block in left_out} - {*without_our_kinds} == EXCERPTS_FOR_OTHER_TOOLS


def test_each_signature_is_compared():
    signatures = {name for name, block in manual.blocks().items() if block.page == python_names.API_PAGE}
    assert signatures
    assert signatures <= CHECKED


def test_each_command_of_a_shell_block_is_parsed():
    for block in manual.all_code():
        if block.language in SHELLS:
            mentions = re.findall(r"(?<!/)\bagentworld\s", command_lines.read_shell(block))
            assert len(list(command_lines.find_commands(block))) == len(mentions), block.name


def test_the_steps_name_existing_files_and_ids_are_unique():
    assert {block.name for block in manual.all_code()} >= RUN
    assert [name for name, count in Counter(IDS).items() if count > 1] == []


def test_each_entry_of_the_list_names_an_example_and_an_upgrade_step():
    assert find_stale_entries(read_breaks(), IDS, (ROOT / "CHANGELOG.md").read_text(encoding="utf-8")) == []
