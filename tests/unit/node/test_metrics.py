"""The Prometheus metrics page: released names, types and labels, and rejection of unknown names."""

import dataclasses
from types import SimpleNamespace
from typing import Any

import pytest

from agentworld_node.api.status import register_gauges
from agentworld_node.metrics import Metrics
from tests.scraping import scraped
from tests.unit.core.membership.worlds import first_directory, member, signer

GAUGES = """
directory_epoch evidence head_height head_time_seconds lease_term mempool_actions network_height peers_connected
revoked_keys stalled storage_full writer
"""
COUNTERS = """
actions_committed_total actions_expired_total actions_refused_total blocks_committed_total evidence_total
http_malformed_total messages_refused_total own_votes_heard_total proposal_batches_total votes_signed_total
"""


def test_released_metric_names_types_and_labels_are_unchanged():
    metrics = Metrics()
    gauges = [f"agentworld_{name}" for name in GAUGES.split()]
    counters = [f"agentworld_{name}" for name in COUNTERS.split()]
    for name in gauges:
        metrics.gauge(name, lambda: 7)
    for name in counters:
        metrics.count(name)
    metrics.table("agentworld_network_total", "name", lambda: {"received": 3, "dropped": 1})
    types, values = scraped(metrics.page())
    assert types == dict.fromkeys(gauges, "gauge") | dict.fromkeys([*counters, "agentworld_network_total"], "counter")
    assert values == dict.fromkeys(gauges, 7) | dict.fromkeys(counters, 1) | {
        'agentworld_network_total{name="dropped"}': 1,
        'agentworld_network_total{name="received"}': 3,
    }


def test_page_has_only_incremented_counters_and_registered_gauges():
    metrics = Metrics()
    metrics.count("agentworld_messages_refused_total", topic="vote", code="busy")
    metrics.count("agentworld_messages_refused_total", 2, code="busy", topic="vote")
    metrics.count("agentworld_messages_refused_total", code='a"b\\c\nd', topic="vote")
    metrics.gauge("agentworld_head_time_seconds", lambda: 1_766_167_200.123)
    assert scraped(metrics.page()) == (
        {"agentworld_head_time_seconds": "gauge", "agentworld_messages_refused_total": "counter"},
        {
            "agentworld_head_time_seconds": 1_766_167_200.123,
            'agentworld_messages_refused_total{code="busy",topic="vote"}': 3,
            'agentworld_messages_refused_total{code="a\\"b\\\\c\\nd",topic="vote"}': 1,
        },
    )
    assert metrics.total("agentworld_messages_refused_total") == 4
    assert metrics.total("agentworld_evidence_total") == 0


def test_histogram_counts_each_duration_in_every_bucket_that_covers_it():
    metrics = Metrics()
    for seconds in (0.25, 0.5, 100):
        metrics.observe("agentworld_commit_seconds", seconds)
    types, values = scraped(metrics.page())
    assert types == {"agentworld_commit_seconds": "histogram"}
    bounds = ("0.1", "0.25", "60.0", "+Inf")
    assert [values[f'agentworld_commit_seconds_bucket{{le="{bound}"}}'] for bound in bounds] == [0, 1, 2, 3]
    assert (values["agentworld_commit_seconds_count"], values["agentworld_commit_seconds_sum"]) == (3, 100.75)


def test_metric_name_without_help_text_is_refused():
    with pytest.raises(ValueError, match="typo"):
        Metrics().count("agentworld_typo_total")


def test_rotations_gauge_counts_members_with_two_valid_keys():
    metrics, directory = Metrics(), first_directory({"a": 1, "b": 1})
    node: Any = SimpleNamespace(metrics=metrics, network=SimpleNamespace(counters=dict), alerts=None)
    node.ledger = SimpleNamespace(height=0, chain=SimpleNamespace(directory_at=lambda _height: directory))
    register_gauges(node)
    assert metrics._gauges["agentworld_rotations"]() == 0
    directory = dataclasses.replace(directory, members=(member("a", keys=[signer("a"), signer("a-2")]), member("b")))
    assert metrics._gauges["agentworld_rotations"]() == 1
