"""Tests that a Validator names its engine, and that an engine which has failed its test degrades the World."""

from __future__ import annotations

from tests.unit.operator.harness import Harness


async def test_a_validator_names_its_engine_and_is_degraded_while_that_fails() -> None:
    harness = Harness()
    harness.apply("World", "aurora", validators={"replicas": 1})
    harness.nodes.engine = "wasmtime 51.0.0 on aarch64"
    await harness.settle()
    assert harness.status("Validator", "aurora-0")["engine"] == "wasmtime 51.0.0 on aarch64"
    for problem, expected in (("no executable memory", ("True", "EngineFailed")), ("", ("False", "AsExpected"))):
        harness.nodes.engine_problem = problem
        await harness.settle()
        for kind, name in (("World", "aurora"), ("Validator", "aurora-0")):
            assert harness.condition(kind, name, "Degraded") == expected
            assert problem in harness.message(kind, name, "Degraded")
