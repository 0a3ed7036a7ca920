"""Tell a refused client which Secret or file has a token that it could use."""

from __future__ import annotations

from collections.abc import Collection
from pathlib import PurePosixPath

from agentworld_client.access.own_worlds import DEFAULT_TOKEN_FILE
from agentworld_core.access import Role
from agentworld_core.manifests.access_spec import TokenSpec
from agentworld_core.manifests.delivery_spec import SecretEntry
from agentworld_core.planning.node_config import NodeSettings

MAX_NAMED_TOKENS = 3


def describe_token_places(settings: NodeSettings, required: Role, *, accepted: Collection[str], is_remote: bool) -> str:
    """Return where the ``accepted`` tokens that have a role are stored, or an empty string if that is unknown.

    A client that ``is_remote`` cannot read this machine's files, and does not learn their paths. The web UI looks for
    the first two words.
    """
    tokens = settings.gateway.access.tokens
    usable = [token for token in tokens if token.name in accepted and Role(token.role).includes(required)]
    if not usable or not (settings.token_secrets or (settings.world_folder and not is_remote)):
        return ""
    places = [
        f"token {token.name} ({token.role}) is in {_describe_place(settings, token, with_command=token is usable[0])}"
        for token in usable[:MAX_NAMED_TOKENS]
    ]
    rest = ", and the World's status lists more" if len(usable) > MAX_NAMED_TOKENS else ""
    return f"The {', the '.join(places)}{rest}"


def _describe_place(settings: NodeSettings, token: TokenSpec, *, with_command: bool) -> str:
    if not settings.token_secrets:
        path = PurePosixPath(settings.world_folder, DEFAULT_TOKEN_FILE).with_name(token.name)
        if token.secret_ref is not None:
            path = PurePosixPath(settings.secrets_folder, token.secret_ref.file_name)
        return f"the file {path}"
    namespace, _, prefix = settings.token_secrets.partition("/")
    entry = token.secret_ref or SecretEntry(name=prefix + token.name)
    key = entry.key.replace(".", r"\.")
    command = f"kubectl get secret -n {namespace} {entry.name} -o jsonpath='{{.data.{key}}}' | base64 -d"
    return f"the Secret {entry.name} (`{command}`)" if with_command else f"the Secret {entry.name}"
