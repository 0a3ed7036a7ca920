"""Tell from the text of an object store's error what has happened, and whether another attempt can help.

The library has no types for most errors. Their text is never shown, because servers echo parts of the access key in it.
"""

from __future__ import annotations

import enum
import re
from typing import NamedTuple

from agentworld_core.errors import NotAvailable

TOKEN_SERVICE_UNAVAILABLE = "the token service is currently unavailable"  # noqa: S105 - not a secret
"""The text of a credential provider's temporary error. The library passes on only its text."""


class BucketRefused(NotAvailable):
    """The store has answered with an error that no further attempt can change."""


class Failure(enum.Enum):
    """The kinds of errors that a client handles differently."""

    UNREACHABLE = enum.auto()
    TEMPORARY = enum.auto()
    NO_CHECKSUM = enum.auto()
    DENIED = enum.auto()
    """The request is not allowed. For an upload, the reason may be that the object exists, or that it could exist."""
    KEPT = enum.auto()
    """The bucket does not replace the object."""
    UNSUPPORTED = enum.auto()
    PERMANENT = enum.auto()


class Diagnosis(NamedTuple):
    """The meaning of the errors whose text matches ``pattern``."""

    pattern: str
    cause: str
    remedy: str
    failure: Failure = Failure.PERMANENT


_SEE_LOGS = "check the logs of the object store"
_UNAVAILABLE = "is currently unavailable"

# The first match applies. The text includes the URL, so a pattern must not match the name of a bucket or an object.
_DIAGNOSES = (
    Diagnosis(
        r"^no key|ValueError: no key|\[Errno",
        "has no usable credentials configured",
        "set secretRef to a Secret that contains accessKeyId and secretAccessKey",
    ),
    Diagnosis(r"<Code>\w*TimeTooSkewed", "rejected the request because of clock skew", "synchronize the clocks (NTP)"),
    Diagnosis(
        r"<Code>(ExpiredToken|TokenRefreshRequired)"
        r"|<Message>[^<]*(?i:(token|key|credentials?) (has |have |is )?expired)",
        "rejected the credentials because they have expired",
        "renew the session token or the access key",
    ),
    Diagnosis(
        r"<Code>Invalid(Token|Security)",
        "rejected the session token",
        "use the token that was issued with the access key",
    ),
    Diagnosis(
        r"<Code>[\w.]*(SlowDown|Throttl|RequestTimeout|OperationAborted|ConditionalRequestConflict|KMSInternal)"
        rf"|<Code>IncompleteBody|status code: (408|429)|{TOKEN_SERVICE_UNAVAILABLE}",
        _UNAVAILABLE,
        _SEE_LOGS,
        Failure.TEMPORARY,
    ),
    Diagnosis(
        r"status code: 4(?s:.*)(<Code>(?i:kms)|<Message>[^<]*(KMS|kms:))",
        "cannot use its KMS key",
        "enable the key, and allow the credentials to encrypt and decrypt with it",
    ),
    Diagnosis(
        r"<(Code|Message)>[^<]*(?i:cap[ _]exceeded)",
        "has reached a spending cap of its account",
        "raise the cap at the provider",
    ),
    Diagnosis(
        r"<Code>(AccountProblem|AllAccessDisabled|NotEntitled|NotSignedUp|UserProjectAccountProblem)",
        "belongs to an account that is disabled",
        "check the account and its billing at the provider",
    ),
    # Garage has only the code AccessDenied for its quota.
    Diagnosis(
        r"status code: 507|<Code>\w*(Quota|Full)|quota is reached", "is full", "free up space or increase its quota"
    ),
    Diagnosis(
        r"<Code>InvalidObjectState",
        "has archived objects",
        "restore them to a storage class with immediate access, and disable lifecycle rules that archive objects",
    ),
    Diagnosis(r"<Code>\w*DomainForbidden", "requires virtual-hosted-style requests", "set pathStyle to false"),
    Diagnosis(
        r"\w redirect|<Code>(\w*Redirect|AuthorizationHeaderMalformed|IllegalLocation|\w*Region)",
        "is in a different region",
        "set region to the bucket's region",
    ),
    Diagnosis(
        r"status code: 4(?s:.*)<(Code|Message)>[^<]*(?i:content-?md5|x-amz-checksum)",
        "requires a checksum for Object Lock, but does not accept SHA-256",
        "update the object store, or use a bucket without Object Lock",
        Failure.NO_CHECKSUM,
    ),
    Diagnosis(
        r"<Code>(\w*Locked|Retention|ObjectUnderActiveHold)|<Message>[^<]*(WORM|(?i:object lock))",
        "protects the object with Object Lock or a retention policy",
        "check the bucket's retention settings",
        Failure.KEPT,
    ),
    Diagnosis(
        r"status code: 403(?s:.*)<Message>[^<]* policy",
        "denied access because of a policy",
        "let the policies of the bucket and of the credentials allow listing, reading and writing objects",
        Failure.DENIED,
    ),
    Diagnosis(
        r"status code: 40[13]",
        "denied access",
        "check secretRef and region (currently {region}), and allow the credentials to list, read and write objects",
        Failure.DENIED,
    ),
    Diagnosis(r"status code: 404", "does not exist", "create the bucket, or check the bucket setting"),
    Diagnosis(
        r"status code: (405|409|412)|<Code>MaxVersionsExceeded",
        "refused the request",
        "check the bucket's policy and its retention settings",
        Failure.KEPT,
    ),
    Diagnosis(
        r"status code: 50[15]|<Code>NotImplemented",
        "does not support the request",
        "check that endpoint is an S3-compatible object store",
        Failure.UNSUPPORTED,
    ),
    Diagnosis(r"status code: 5|<Code>InternalError", _UNAVAILABLE, _SEE_LOGS, Failure.TEMPORARY),
    Diagnosis(r"status code: ", "rejected the request", "look up this error in the manual of the object store"),
    Diagnosis(
        r"InvalidCertificate",
        "has an untrusted TLS certificate",
        "add its CA to spec.trust.caBundle, or for a command, to the file in AWS_CA_BUNDLE",
    ),
    Diagnosis(
        r"InvalidMessage\(|AlertReceived\(|PeerIncompatible\(",
        "failed the TLS handshake",
        "check that the port in endpoint serves TLS 1.2 or later, and needs no client certificate",
    ),
    Diagnosis(
        r"HTTP error",
        "is unreachable",
        "check endpoint and pathStyle, and allow the nodes and the operator to connect to this host",
        Failure.UNREACHABLE,
    ),
    Diagnosis(r"", "returned an invalid response", "check that endpoint is an S3-compatible object store"),
)


def diagnose(error: Exception) -> Diagnosis:
    """Return the meaning of an error of the library."""
    text = str(error)
    return next(diagnosis for diagnosis in _DIAGNOSES if re.search(diagnosis.pattern, text))


def find_codes(error: Exception) -> list[str]:
    """Return the HTTP status and the S3 error code of an error, which are safe to show. Both may be absent."""
    return list(dict.fromkeys(re.findall(r"(?<=status code: )\d+|(?<=<Code>)[\w.]{1,64}", str(error))))
