"""Exchange the process's OpenID Connect token for temporary bucket credentials (STS AssumeRoleWithWebIdentity).

obstore can do this from the same variables, but only as one link of a credential chain that also accepts access keys
from the environment and ends at the machine's metadata service. A misconfigured pod would then act as its machine. This
module is passed to obstore as a credential provider, which replaces the whole chain.
"""

from __future__ import annotations

import asyncio
import dataclasses
import datetime
import functools
import html
import re
from collections.abc import Mapping
from pathlib import Path

import aiohttp

from agentworld_client.bucket.store_errors import TOKEN_SERVICE_UNAVAILABLE
from agentworld_core.dataclass import dataclass
from agentworld_core.manifests.world_spec import aws_domain
from agentworld_util.ca_bundle import create_tls_context
from agentworld_util.connector import AbortingConnector

ROLE_VARIABLE, FILE_VARIABLE = "AWS_ROLE_ARN", "AWS_WEB_IDENTITY_TOKEN_FILE"
ENDPOINT_VARIABLES = ("AWS_ENDPOINT_URL_STS", "AWS_STS_ENDPOINT")
"""The names that the AWS SDKs and obstore use for the address of the token service."""

TIMEOUT_SECONDS = 8.0
MAX_RESPONSE_BYTES = 64 * 1024
RENEW_BEFORE = datetime.timedelta(minutes=5)
_ENDPOINT_REMEDY = f"check {ENDPOINT_VARIABLES[0]}, and allow connections to the token service"
_TEMPORARY_CODES = re.compile(r"^(408|429|50[0234])|Throttl|RequestLimitExceeded|IDPCommunicationError")


class WorkloadIdentityError(ValueError):
    """No credentials could be obtained. The text is ``cause; remedy``, because obstore keeps only the text."""


@dataclass(frozen=True, kw_only=True)
class TemporaryKey:
    """An access key that the token service has issued."""

    key_id: str
    secret: str = dataclasses.field(repr=False)
    token: str = dataclasses.field(repr=False)
    expires_at: datetime.datetime


class WorkloadIdentity:
    """A role that this process can assume, with a cache of its current key."""

    def __init__(self, role: str, token_file: Path, *, endpoint: str, session_name: str, ca_bundle: str):
        self.endpoint = endpoint
        self._token_file, self._ca_bundle = token_file, ca_bundle
        self._form = {
            "Action": "AssumeRoleWithWebIdentity",
            "Version": "2011-06-15",
            "RoleArn": role,
            "RoleSessionName": session_name,
        }
        self._key: TemporaryKey | None = None

    async def current_key(self) -> TemporaryKey:
        """Return the cached key, or a new one if it expires soon. Raise WorkloadIdentityError on failure."""
        if self._key is None or self._key.expires_at - datetime.datetime.now(datetime.UTC) <= RENEW_BEFORE:
            self._key = _parse_response(*await self._exchange(self._read_token()))
        return self._key

    def _read_token(self) -> str:
        try:
            return self._token_file.read_text(encoding="utf-8-sig").strip()
        except OSError, ValueError:
            message = f"the token file {self._token_file} cannot be read; mount it, or correct {FILE_VARIABLE}"
            raise WorkloadIdentityError(message) from None

    async def _exchange(self, token: str) -> tuple[int, str]:
        form, tls = {**self._form, "WebIdentityToken": token}, create_tls_context(self._ca_bundle)
        try:
            async with (
                asyncio.timeout(TIMEOUT_SECONDS),
                aiohttp.ClientSession(connector=AbortingConnector(), trust_env=True) as session,
                session.post(self.endpoint, data=form, ssl=tls, allow_redirects=False) as response,
            ):
                body = b""
                while part := await response.content.read(MAX_RESPONSE_BYTES - len(body)):
                    body += part
                return response.status, body.decode(errors="replace")
        except aiohttp.ClientConnectorCertificateError:
            remedy = "add its CA to spec.trust.caBundle, and check its host name and expiry"
            raise WorkloadIdentityError(f"the token service has an untrusted TLS certificate; {remedy}") from None
        except aiohttp.ClientSSLError:
            raise WorkloadIdentityError(f"the TLS connection to the token service failed; {_ENDPOINT_REMEDY}") from None
        except aiohttp.ClientError, TimeoutError, ValueError:
            no_answer = f"{TOKEN_SERVICE_UNAVAILABLE} (no answer)"
            cause = "the token service is unreachable" if self._key is None else no_answer
            raise WorkloadIdentityError(f"{cause}; {_ENDPOINT_REMEDY}") from None


def _parse_response(status: int, body: str) -> TemporaryKey:
    """Return the key in a response of the token service. Errors never quote the body, which may echo the token."""
    if status != 200:
        codes = " ".join([str(status), *re.findall(r"<Code>(\w{1,64})<", body)[:1]])
        if _TEMPORARY_CODES.search(codes):
            raise WorkloadIdentityError(f"{TOKEN_SERVICE_UNAVAILABLE} ({codes}); try again later")
        remedy = f"check {ROLE_VARIABLE}, and that the role trusts this ServiceAccount and the token's audience"
        raise WorkloadIdentityError(f"the token service issued no credentials ({codes}); {remedy}")
    values = {name: html.unescape(value).strip() for name, value in re.findall(r"<(\w+)>([^<]+)</", body)}
    try:
        return TemporaryKey(
            key_id=values["AccessKeyId"],
            secret=values["SecretAccessKey"],
            token=values["SessionToken"],
            expires_at=datetime.datetime.fromisoformat(values["Expiration"]).astimezone(datetime.UTC),
        )
    except KeyError, ValueError:
        raise WorkloadIdentityError(f"the token service returned an invalid response; {_ENDPOINT_REMEDY}") from None


# Nodes open the bucket for each read, so the keys must outlive an open store.
_shared_identity = functools.lru_cache(maxsize=8)(WorkloadIdentity)


def find_identity(environment: Mapping[str, str], region: str, *, ca_bundle: str = "") -> WorkloadIdentity:
    """Return the identity that the variables describe, or raise WorkloadIdentityError. No request is sent."""
    values = {name: value.strip() for name, value in environment.items() if value.strip()}
    if missing := [name for name in (ROLE_VARIABLE, FILE_VARIABLE) if name not in values]:
        raise WorkloadIdentityError(
            f"the environment lacks {' and '.join(missing)}; on EKS, annotate the ServiceAccount with"
            " eks.amazonaws.com/role-arn (serviceAccountAnnotations), and elsewhere set both variables. If the"
            " annotation is already set, delete the pod, because EKS adds the variables only when it admits a pod"
        )
    endpoints = [values[name] for name in ENDPOINT_VARIABLES if name in values]
    return _shared_identity(
        values[ROLE_VARIABLE],
        Path(values[FILE_VARIABLE]),
        endpoint=endpoints[0] if endpoints else _aws_endpoint(values.get("AWS_REGION", region)),
        session_name=values.get("AWS_ROLE_SESSION_NAME", "agentworld"),
        ca_bundle=ca_bundle,
    )


def _aws_endpoint(region: str) -> str:
    # The region may come from a manifest, which must not be able to direct the token to another host.
    if not re.fullmatch("([a-z]{2}|eusc)(-[a-z]+)+-[0-9]+", region):
        raise WorkloadIdentityError(f"the region is not an AWS region; correct it, or set {ENDPOINT_VARIABLES[0]}")
    return f"https://sts.{region}.{aws_domain(region)}"
