"""The part of a refusal that names the Secret or the file of a token."""

import pytest

from agentworld_core.access import Role
from agentworld_core.planning.node_config import NodeSettings
from agentworld_node.api.token_places import describe_token_places

pytestmark = pytest.mark.quick


CLUSTER = {"tokenSecrets": "games/shop-token-", "reconcileLease": "shop-reconcile", "secretsFolder": "/etc/sinks"}
LOCAL = {"reconcileLease": "/w/reconcile.json", "secretsFolder": "/w/secrets"}
TOKENS = [
    {"name": "readers", "role": "Read"},
    {"name": "team", "role": "Submit", "secretRef": {"name": "vault", "key": "team.txt"}},
    {"name": "bots", "role": "Submit"},
    {"name": "broken", "role": "Submit", "secretRef": {"name": "missing"}},
]
LISTED = {"gateway": {"access": {"tokens": TOKENS}}}


def describe(settings: dict, *, is_remote: bool = False) -> str:
    accepted = {"default", "readers", "team", "bots"}
    return describe_token_places(NodeSettings.from_dict(settings), Role.SUBMIT, accepted=accepted, is_remote=is_remote)


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        (
            CLUSTER,
            (
                "The token default (Submit) is in the Secret shop-token-default"
                " (`kubectl get secret -n games shop-token-default -o jsonpath='{.data.token}' | base64 -d`)"
            ),
        ),
        (
            CLUSTER | LISTED,
            (
                "The token team (Submit) is in the Secret vault"
                r" (`kubectl get secret -n games vault -o jsonpath='{.data.team\.txt}' | base64 -d`),"
                " the token bots (Submit) is in the Secret shop-token-bots"
            ),
        ),
        (LOCAL, "The token default (Submit) is in the file /w/tokens/default"),
        (
            LOCAL | LISTED,
            (
                "The token team (Submit) is in the file /w/secrets/vault_team.txt,"
                " the token bots (Submit) is in the file /w/tokens/bots"
            ),
        ),
        (CLUSTER | {"tokenSecrets": ""}, ""),
        ({}, ""),
    ],
)
def test_the_accepted_tokens_with_the_role_are_named(settings, expected):
    assert describe(settings) == expected


def test_a_client_behind_a_proxy_learns_no_path():
    assert describe(LOCAL, is_remote=True) == ""
    assert describe(CLUSTER, is_remote=True) == describe(CLUSTER)
