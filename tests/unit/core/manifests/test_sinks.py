"""Tests for alert sinks in a World. Unusable URLs are rejected, and errors never quote a URL, which may be secret."""

from __future__ import annotations

import pytest

from agentworld_core.manifests.fields import InvalidManifest
from tests.unit.core.manifests.samples import world


@pytest.mark.parametrize(
    ("sink", "says"),
    [
        ({"webhook": {"url": "http://"}}, "sinks[0].webhook.url: is not a URL that can be used"),
        ({"webhook": {"url": "http://pager:99999/GEHEIM"}}, "is not a URL that can be used"),
        ({"webhook": {"url": "http://pager:9093:9093/GEHEIM"}}, "is not a URL that can be used"),
        ({"webhook": {"url": "pager.example/GEHEIM"}}, "write http://host:port/path"),
        ({"webhook": {"url": "https://pager.example/GEHEIM" + "x" * 2048}}, "must be text of at most 2048 characters"),
        ({"webhook": "https://pager.example/GEHEIM"}, "sinks[0].webhook: must be a mapping"),
        ("https://pager.example/GEHEIM", "sinks[0]: must be a mapping"),
        ({"log": None}, "sinks[0]: names no sink, not one; write `log: {}`"),
        ({"log": {}, "event": {}}, "sinks[0]: names log and event, not one"),
    ],
)
def test_invalid_sink_is_rejected_without_revealing_its_url(sink: object, says: str) -> None:
    with pytest.raises(InvalidManifest) as caught:
        world(revocation={"delivery": {"sinks": [sink]}})
    assert says in str(caught.value)
    assert "GEHEIM" not in f"{caught.value} {caught.value.as_dict()}"


@pytest.mark.parametrize(
    "url",
    [
        "http://alertmanager.monitoring:9093",
        "https://user:password@pager.example/hook?a=b#c",
        "http://[::1]:9093/",
        "https://pager.example?token=x",
        "http://bücher.example/a b",
    ],
)
def test_valid_webhook_urls_are_accepted_unchanged(url: str) -> None:
    sink = {"webhook": {"url": url}}
    assert world(revocation={"delivery": {"sinks": [sink]}}).spec.revocation.delivery.web_sinks[0].url == url
