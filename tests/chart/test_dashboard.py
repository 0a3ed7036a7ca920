"""The dashboard's first row on composed series, above all on missing ones. tests/e2e has the test with a real World."""

import json

from agentworld_client.nodes.disk_time import MAX_SECONDS
from tests.dashboard import HIBERNATED, NONE, UNKNOWN, build_queries, read_panels
from tests.programs import promtool

NOW = 100_000
WORLD, POD = 'world="a/w"', 'world="a/w",pod="w-0"'
NODE = '{namespace="a",agentworld_dev_world="w",pod="w-0"}'
PER_POD = ("Volume usage", "Volume full in", "Memory")
Samples = dict[str, float]


def condition(kind: str, status: str, reason: str = "AsExpected") -> Samples:
    labels = f'{WORLD},condition="{kind}",status="{status}",reason="{reason}"'
    return {f"agentworld_operator_world_condition{{{labels}}}": 1}


def node(**values: float) -> Samples:
    return {f"up{NODE}": 1} | {f"agentworld_{name}{NODE}": value for name, value in values.items()}


def ended(reason: str, seconds: int) -> Samples:
    labels = f'{WORLD},world_pod="w-0",reason="{reason}",pod="operator"'
    return {f"agentworld_operator_termination_timestamp_seconds{{{labels}}}": seconds}


def in_each(titles: tuple[str, ...], rows: Samples) -> dict[str, Samples]:
    return dict.fromkeys(titles, rows)


LEADER: Samples = {"agentworld_operator_leader": 1}
CHECKED = LEADER | {f"agentworld_operator_restarts{{{WORLD}}}": 0}
READY = CHECKED | condition("Ready", "True") | condition("Degraded", "False")
HEALTHY = node(
    storage_full=0,
    storage_used_ratio=0.25,
    storage_remaining_seconds=500,
    memory_bytes=1,
    memory_limit_bytes=2,
    bucket_age_seconds=30,
    bucket_complete_timestamp_seconds=NOW - 30,
)
CASES: dict[str, tuple[Samples, dict[str, Samples]]] = {
    "healthy": (
        READY | HEALTHY | ended("NodeExited", 1),
        {
            "Unwell Worlds": {"": 0},
            "Restarts": {WORLD: 0},
            "Kills and evictions": {"": NONE},
            "Volume usage": {POD: 0.25},
            "Volume full in": {POD: 500},
            "Memory": {POD: 0.5},
            "Backup age": {WORLD: 30},
        },
    ),
    "full and killed": (
        CHECKED
        | condition("Degraded", "True", "StorageFull")
        | ended("OutOfMemory", NOW - 5)
        | node(storage_full=1, storage_used_ratio=0.25, memory_bytes=1, bucket_age_seconds=0),
        {
            "Unwell Worlds": {f'{WORLD},condition="Degraded",reason="StorageFull"': 1},
            "Kills and evictions": {f'{POD},reason="OutOfMemory"': 5},
            "Volume usage": {POD: 1},
            "Memory": {POD: NONE},
            "Backup age": {WORLD: NONE},
        },
    ),
    "a node has just started, and has not reached its bucket": (
        READY | node(storage_full=0, bucket_age_seconds=1),
        {**in_each(PER_POD, {POD: UNKNOWN}), "Backup age": {WORLD: UNKNOWN}},
    ),
    "a node does not answer": (
        READY | {f"up{NODE}": 0},
        {
            "Unwell Worlds": {f'{WORLD},reason="NodesNotScraped"': UNKNOWN},
            **in_each(PER_POD, {POD: UNKNOWN}),
            "Backup age": {WORLD: UNKNOWN},
        },
    ),
    "no node is a target": (
        READY,
        {
            "Unwell Worlds": {f'{WORLD},reason="NodesNotScraped"': UNKNOWN},
            **in_each((*PER_POD, "Backup age"), {WORLD: UNKNOWN}),
        },
    ),
    "no operator": (
        HEALTHY,
        {
            "Unwell Worlds": {
                f'{WORLD},reason="NotReportedByOperator"': UNKNOWN,
                'reason="OperatorNotScraped"': UNKNOWN,
            },
            **in_each(("Restarts", "Kills and evictions"), {WORLD: UNKNOWN}),
        },
    ),
    "a new operator": (
        LEADER | condition("Ready", "Unknown") | HEALTHY,
        {
            "Unwell Worlds": {f'{WORLD},condition="Ready",reason="NotCheckedYet"': UNKNOWN},
            **in_each(("Restarts", "Kills and evictions"), {WORLD: UNKNOWN}),
        },
    ),
    "reconciles fail": (
        READY | HEALTHY | {f'agentworld_operator_degraded{{{WORLD},reason="ReconcileFailed"}}': 1},
        {"Unwell Worlds": {f'{WORLD},condition="Degraded",reason="ReconcileFailed"': 1}, "Restarts": {WORLD: UNKNOWN}},
    ),
    "a namespace cannot be listed": (
        READY | HEALTHY | {'agentworld_operator_namespace_unavailable{watched_namespace="b"}': 1},
        {"Unwell Worlds": {'world="b/*",reason="NamespaceUnavailable"': UNKNOWN}},
    ),
    "hibernated": (
        CHECKED | condition("QuorumAvailable", "False", "Hibernated") | condition("Moving", "False", "Hibernated"),
        {"Unwell Worlds": {"": 0}, **in_each((*PER_POD, "Backup age"), {WORLD: HIBERNATED})},
    ),
    "nothing is scraped": ({}, {"Unwell Worlds": {'reason="OperatorNotScraped"': UNKNOWN}, "Kills and evictions": {}}),
}


def test_first_row_shows_faults_and_never_takes_a_missing_series_for_health(tmp_path):
    queries = build_queries()
    cases = [
        {
            "name": name,
            "interval": f"{NOW}s",
            "input_series": [{"series": series, "values": f"_ {value}"} for series, value in samples.items()],
            "promql_expr_test": [
                {
                    "expr": queries[title][0],
                    "eval_time": f"{NOW}s",
                    "exp_samples": [{"labels": f"{{{labels}}}", "value": value} for labels, value in rows.items()],
                }
                for title, rows in tables.items()
            ],
        }
        for name, (samples, tables) in CASES.items()
    ]
    (tmp_path / "cases.json").write_text(json.dumps({"evaluation_interval": f"{NOW}s", "tests": cases}))
    promtool("test", "rules", str(tmp_path / "cases.json"))


def test_each_value_that_stands_for_a_state_is_shown_as_a_word():
    words = {}
    for title in CASES["healthy"][1]:
        (override,) = read_panels()[title]["fieldConfig"]["overrides"]
        ((mapping,),) = (item["value"] for item in override["properties"] if item["id"] == "mappings")
        words[title] = {int(value): word for value, word in mapping["options"].items()}
        assert words[title][UNKNOWN] == {"text": "Unknown", "color": "orange"}
    shown = {(title, value) for _, tables in CASES.values() for title in tables for value in tables[title].values()}
    assert [(title, value) for title, value in shown if value < 0 and value not in words[title]] == []
    assert MAX_SECONDS in words["Volume full in"]
