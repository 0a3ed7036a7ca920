"""The alerting rules on the metrics of real outages, which tests/e2e/record_outages.py has recorded.

The Worlds `whole`, `validator`, `gateway` and `nothing` are named after the part that they lose. `quorum` loses two of
four validators, and `backup` its object store. `hibernated` and `deleted` are stopped on purpose.

A real Prometheus recorded a power loss with and without the operator, and a drain while the operator is down. The cases
with only the operator or only the nodes leave out the other's series. If you change the metrics that the rules use,
record the outages again.

The files alerts*_test.yaml have composed series instead: all warnings, full disks, invalid Worlds, and outages that
last for hours. In `make long`, tests/e2e/test_world.py has Prometheus evaluate the rules live.
"""

import json
from pathlib import Path

import pytest

from tests.chart.helm import CHART, read
from tests.programs import promtool

OUTAGES = Path(__file__).parent / "outages"
FIRES_WITHIN_SECONDS = {"power_loss": 195, "power_loss_with_operator": 150, "drain_without_operator": 165}
"""The two minutes of the rule, and the time to notice the fault. The operator needs a minute for a lost gateway."""
RESOLVES_WITHIN_SECONDS = 30
BROKEN = ["whole", "validator", "gateway"]


def replay(
    folder: Path, recording: dict, expected: list[tuple[str, range, list[str]]], *, without_job: str = ""
) -> None:
    """Evaluate the rules on a recording, and assert which Worlds each expression yields at the given seconds."""
    series = [
        {"series": f"{metric}{{{target},{labels}}}", "values": values}
        for target, metrics in recording["targets"].items()
        if f'job="{without_job}"' not in target
        for metric, rows in metrics.items()
        for labels, values in rows.items()
    ]
    assert all(seconds for _, seconds, _ in expected), "the recording is too short"
    queries = [
        {
            "expr": f"group by (agentworld_dev_world) ({expression})",
            "eval_time": f"{second}s",
            "exp_samples": [{"labels": f'{{agentworld_dev_world="{world}"}}', "value": 1} for world in worlds],
        }
        for expression, seconds, worlds in expected
        for second in seconds
    ]
    interval = f"{recording['interval']}s"
    case = {"interval": interval, "input_series": series, "promql_expr_test": queries}
    content = {"rule_files": [str(CHART / "files" / "alerts.yaml")], "evaluation_interval": interval, "tests": [case]}
    (folder / "case.json").write_text(json.dumps(content))
    promtool("test", "rules", str(folder / "case.json"))


def critical(selector: str = "") -> str:
    return f'ALERTS{{alertstate="firing", severity="critical", {selector}}}'


@pytest.mark.parametrize(
    ("name", "without_job", "unavailable"),
    [
        ("power_loss", "", [*BROKEN, "quorum"]),
        ("power_loss", "nodes", [*BROKEN, "quorum"]),
        ("power_loss_with_operator", "", BROKEN),
        ("power_loss_with_operator", "operator", BROKEN),
        ("drain_without_operator", "", BROKEN),
    ],
    ids=[
        "power loss",
        "only the operator is scraped",
        "operator fails too",
        "only nodes are scraped",
        "no pod is left",
    ],
)
def test_critical_alert_fires_and_lasts_until_the_recovery(name, without_job, unavailable, tmp_path):
    recording = read(OUTAGES / f"{name}.yaml")
    events, step = recording["events"], recording["interval"]
    fired, resolved = events["failure"] + FIRES_WITHIN_SECONDS[name], events["recovery"] + RESOLVES_WITHIN_SECONDS
    # The operator is killed or started while the alert fires.
    assert fired < events.get("operator killed", events.get("operator started")) < events["repair"]
    expected = [
        (critical(), range(0, events["failure"], step), []),
        (critical('alertname="WorldUnavailable"'), range(fired, events["repair"], step), unavailable),
        (critical(f'agentworld_dev_world!~"{"|".join(unavailable)}"'), range(0, resolved, step), []),
        (critical(), range(resolved, resolved + 1), []),
    ]
    replay(tmp_path, recording, expected, without_job=without_job)


def test_backup_keeps_its_age_when_its_node_restarts_without_the_bucket(tmp_path):
    recording = read(OUTAGES / "power_loss.yaml")
    seconds = range(0, recording["events"]["recovery"], recording["interval"])
    # The object store failed just before the recording began, which is the time 0.
    replay(tmp_path, recording, [("agentworld:world_backup_timestamp_seconds <= 0", seconds, ["backup"])])
