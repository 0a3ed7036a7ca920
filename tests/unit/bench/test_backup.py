"""The waits of the subject ``backup``."""

import json
from types import SimpleNamespace

import pytest

from tests.bench.backup import WINDOW_BLOCKS, measure_usage


def test_a_town_that_loses_its_bucket_before_the_first_snapshot_fails_at_once(tmp_path):
    storage = {"bucket_complete": True, "bucket_height": 1, "bucket_problem": ""}

    def load(count, *, in_flight):
        if storage["bucket_problem"]:
            pytest.fail("the town still waits for its snapshot")
        storage["bucket_problem"] = "the bucket is unreachable"

    town = SimpleNamespace(
        urls=["v0"], code=(), load=load, heights=lambda: [1], get=lambda *_: json.dumps({"storage": storage})
    )
    with pytest.raises(AssertionError, match="the bucket is unreachable"):
        measure_usage(town, SimpleNamespace(requests=[]), bucket_dir=tmp_path, blocks=WINDOW_BLOCKS)
