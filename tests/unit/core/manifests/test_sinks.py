"""Tests for alert sinks in a World. Unusable URLs are rejected, and errors never quote a URL, which may be secret."""

import pytest

from agentworld_core.manifests.fields import InvalidManifest
from tests.unit.core.manifests.samples import world


@pytest.mark.parametrize(
    ("sink", "subfield"),
    [
        pytest.param({"webhook": {"url": "http://"}}, ".webhook.url", id="no host"),
        pytest.param({"webhook": {"url": "http://pager:99999/GEHEIM"}}, ".webhook.url", id="port out of range"),
        pytest.param({"webhook": {"url": "http://pager:9093:9093/GEHEIM"}}, ".webhook.url", id="two ports"),
        pytest.param({"webhook": {"url": "pager.example/GEHEIM"}}, ".webhook.url", id="no scheme"),
        pytest.param({"webhook": {"url": "https://pager.example/GEHEIM" + "x" * 2048}}, ".webhook.url", id="too long"),
        pytest.param({"webhook": "https://pager.example/GEHEIM"}, ".webhook", id="webhook is a string"),
        pytest.param("https://pager.example/GEHEIM", "", id="sink is a string"),
        pytest.param({"log": None}, "", id="no type"),
        pytest.param({"log": {}, "event": {}}, "", id="two types"),
    ],
)
def test_invalid_sink_is_rejected_without_revealing_its_url(sink, subfield, text_snapshot):
    with pytest.raises(InvalidManifest) as caught:
        world(revocation={"delivery": {"sinks": [sink]}})
    assert caught.value.field == f"spec.revocation.delivery.sinks[0]{subfield}"
    assert str(caught.value) == text_snapshot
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
def test_valid_webhook_urls_are_accepted_unchanged(url):
    sink = {"webhook": {"url": url}}
    assert world(revocation={"delivery": {"sinks": [sink]}}).spec.revocation.delivery.web_sinks[0].url == url
