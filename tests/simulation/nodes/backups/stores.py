"""The kinds of hosted stores, from their manuals and from public reports. None of them has been run."""

from __future__ import annotations

import dataclasses
import random
from typing import NamedTuple


class Refusal(NamedTuple):
    """An error response. The status 0 stands for a broken connection."""

    status: int
    code: str
    message: str = ""


# Object Lock on S3: github.com/velero-io/velero/issues/7400. On B2: github.com/zmanda/amanda/issues/275
NO_CHECKSUM = Refusal(
    400,
    "InvalidRequest",
    "Content-MD5 OR x-amz-checksum- HTTP header is required for Put Object requests with Object Lock parameters",
)
# docs.amazonaws.cn/en_us/AmazonS3/latest/userguide/conditional-writes-enforce.html
NO_CONDITION = Refusal(403, "AccessDenied", "Access Denied")
# github.com/ceph/s3-tests/issues/583
EXISTS = Refusal(412, "PreconditionFailed")
# github.com/lance-format/lance/issues/5614, github.com/sathinduga/obsidian-s3-sync-and-backup/issues/78
B2_CONDITION = Refusal(501, "NotImplemented", "A header you provided implies functionality that is not implemented")
# github.com/sitespeedio/sitespeed.io/issues/2749. The status is from github.com/stackshy/cloudemu/pull/993
GOOGLE_RETAINED = Refusal(403, "RetentionPolicyNotMet", "Object is subject to bucket's retention policy")
# developers.cloudflare.com/r2/buckets/bucket-locks. The status and the code are those that its clients expect.
R2_LOCKED = Refusal(409, "ObjectLockedByBucketPolicy")
# "Timeouts and Retries" in docs.aws.amazon.com/whitepapers/latest/s3-optimizing-performance-best-practices
S3_BUSY = Refusal(503, "SlowDown", "Please reduce your request rate.")
# github.com/nextcloud/server/issues/12537. One write per second: github.com/bespokelabsai/curator/issues/665
GOOGLE_BUSY = Refusal(429, "SlowDown", "Please reduce your request rate.")
# developers.cloudflare.com/r2/platform/limits, which also has the limit of one write per second
R2_BUSY = Refusal(429, "TooManyRequests")
# backblaze.com/blog/b2-503-500-server-error
B2_BUSY = Refusal(503, "ServiceUnavailable")
# github.com/boto/boto/issues/898, github.com/amazon-mq/rabbitmq-stream-s3/issues/62
S3_EXPIRED = Refusal(400, "ExpiredToken", "The provided token has expired.")
# developers.cloudflare.com/r2/api/error-codes
R2_EXPIRED = Refusal(401, "Unauthorized")


@dataclasses.dataclass(frozen=True)
class Store:
    """The behavior of a bucket. Each refusal is None if the bucket does not have that rule."""

    name: str
    without_checksum: Refusal | None = None
    without_condition: Refusal | None = None
    with_condition: Refusal | None = None
    overwrite: Refusal | None = None
    rapid_overwrite: Refusal | None = None
    """The answer to an upload within a second of the last one with that name."""
    throttled: Refusal | None = None
    expired: Refusal | None = None
    page_size: int = 1000


LENIENT = Store("a lenient store")
_S3 = Store("S3", throttled=S3_BUSY, expired=S3_EXPIRED)
_GOOGLE = Store("Google Cloud Storage", throttled=GOOGLE_BUSY, rapid_overwrite=GOOGLE_BUSY)
_R2 = Store("R2", throttled=R2_BUSY, rapid_overwrite=R2_BUSY, expired=R2_EXPIRED)
_B2 = Store("B2", throttled=B2_BUSY, with_condition=B2_CONDITION)


def _vary(store: Store, setting: str, **rules: Refusal) -> Store:
    return dataclasses.replace(store, name=f"{store.name} with {setting}", **rules)


# Object Lock implies versioning, and protects only versions. Such a bucket accepts an overwrite, and serves the newest
# version (github.com/stackshy/cloudemu/pull/985). The product never deletes, so it sees nothing else of versioning.
STORES = (
    LENIENT,
    _S3,
    _vary(_S3, "Object Lock", without_checksum=NO_CHECKSUM),
    _vary(_S3, "a policy against overwriting", without_condition=NO_CONDITION),
    _vary(_S3, "Object Lock and that policy", without_checksum=NO_CHECKSUM, without_condition=NO_CONDITION),
    _GOOGLE,
    _vary(_GOOGLE, "a retention policy", overwrite=GOOGLE_RETAINED),
    _R2,
    _vary(_R2, "a bucket lock", overwrite=R2_LOCKED),
    _B2,
    _vary(_B2, "Object Lock", without_checksum=NO_CHECKSUM),
)


def draw_store(rng: random.Random, *, must_overwrite: bool) -> Store:
    """Choose a store. Only some of its buckets throttle, have keys that expire, or return short pages."""
    store = rng.choice([item for item in STORES if not (must_overwrite and (item.overwrite or item.without_condition))])
    return dataclasses.replace(
        store,
        throttled=rng.choice((store.throttled, None)),
        expired=rng.choice((store.expired, None)),
        # A page "might contain fewer keys": ibm.github.io/ibm-cos-sdk-js-v2, ListObjectsV2CommandOutput of S3's API
        page_size=rng.choice((1000, 1000, 10, 3)),
    )
