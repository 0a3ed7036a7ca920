"""The object store meets a bucket's demands, outlasts its temporary errors, and ignores foreign objects."""

import asyncio
import html
import itertools

import pytest
from aiohttp import web

from agentworld_cli.app import _exit_code
from agentworld_client.bucket.object_store import (
    RETRY_SECONDS,
    BucketUnreachable,
    ObjectStore,
    OverwriteRefused,
    StoreTraits,
    explained_errors,
    open_store,
)
from agentworld_client.bucket.progress import limit_retries, silence_timeout, total_timeout
from agentworld_core.errors import NotAvailable
from tests.unit.node.backup.test_object_store import Store, spec
from tests.unit.node.backup.test_object_store import store as store  # noqa: PLC0414 - a fixture
from tests.unit.node.backup.test_slow_bucket import SPEC, SlowStore

NO_CHECKSUM = 400, "InvalidRequest", "Content-MD5 OR x-amz-checksum- HTTP header is required for Put Object requests"
DENIED = 403, "AccessDenied", "Access Denied"
SLOW_DOWN, REFUSED = "status code: 503 <Code>SlowDown</Code>", "HTTP error: error sending request"


class S3:
    """The objects behind a fake server. ``rule`` may return an error for a request. A listing has two entries."""

    def __init__(self, server: Store):
        self.server, self.objects, self.rule = server, {}, lambda _request: None
        server.answer = self._answer

    def open(self, traits=None, **fields):
        return open_store(spec(self.server.url, **fields), lambda _entry: b"key", "aurora", traits=traits)

    def _answer(self):
        request, headers = self.server.requests[-1], {"Last-Modified": "Tue, 22 Dec 2026 10:00:00 GMT", "ETag": "x"}
        key, error = request.path.removeprefix("/worlds/"), self.rule(request)
        if not error and request.method == "PUT":
            if "If-None-Match" in request.headers and key in self.objects:
                error = 412, "PreconditionFailed", ""
            else:
                self.objects[key] = self.server.body
        if error:
            text = f"<Error><Code>{error[1]}</Code><Message>{error[2]}</Message></Error>"
            return web.Response(status=error[0], text=text)
        if "list-type" in request.query:
            return web.Response(text=f"<ListBucketResult>{self._list(request.query)}</ListBucketResult>")
        return (
            web.Response(body=self.objects[key], headers=headers) if key in self.objects else web.Response(status=404)
        )

    def _list(self, query):
        prefix, after = query["prefix"], query.get("continuation-token") or query.get("start-after", "")
        entries = {}
        for key in sorted(key for key in self.objects if key.startswith(prefix)):
            folder, slash, _ = key.removeprefix(prefix).partition("/")
            if slash and "delimiter" in query:
                name = f"{prefix}{folder}/"
                entries[name] = f"<CommonPrefixes><Prefix>{html.escape(name)}</Prefix></CommonPrefixes>"
            else:
                fields = f"<LastModified>2026-01-01T00:00:00Z</LastModified><Size>{len(self.objects[key])}</Size>"
                entries[key] = f"<Contents><Key>{html.escape(key)}</Key>{fields}</Contents>"
        names = [name for name in entries if name > after]
        token = f"<NextContinuationToken>{html.escape(names[1])}</NextContinuationToken>" if names[2:] else ""
        return token + "".join(entries[name] for name in names[:2])


@pytest.fixture
def s3(store):
    return S3(store)


def demanding(*demands):
    def rule(request):
        lacking = (error for header, error in demands if header not in request.headers)
        return next(lacking, None) if request.method == "PUT" else None

    return rule


LOCK, POLICY = ("x-amz-checksum-sha256", NO_CHECKSUM), ("If-None-Match", DENIED)


@pytest.mark.real_time
@pytest.mark.parametrize("demands", [(), (LOCK,), (POLICY,), (LOCK, POLICY), (POLICY, LOCK)])
async def test_an_upload_meets_the_demands_of_the_bucket_and_the_next_one_takes_one_request(s3, demands):
    s3.rule, traits = demanding(*demands), StoreTraits()
    for name in "ab":
        s3.server.requests.clear()
        with s3.open(traits) as bucket:
            await bucket.put(name, b"data")
    assert s3.objects == {"aurora/a": b"data", "aurora/b": b"data"}
    (request,) = s3.server.requests
    assert {demand for demand in (LOCK, POLICY) if demand[0] in request.headers} == {*demands}


@pytest.mark.real_time
async def test_an_object_is_overwritten_once_the_policy_against_that_is_lifted(s3):
    s3.rule = demanding(POLICY)
    with s3.open() as bucket:
        await bucket.put("a", b"old")
        await bucket.put("a", b"old")
        with pytest.raises(OverwriteRefused):
            await bucket.put("a", b"new")
        s3.rule = demanding()
        await bucket.put("a", b"new")
    assert s3.objects == {"aurora/a": b"new"}


@pytest.mark.real_time
async def test_a_store_without_conditions_reports_the_denied_access(s3):
    s3.rule = demanding(POLICY, ("Never-Sent", (501, "NotImplemented", "")))
    with pytest.raises(NotAvailable, match="denied access"), s3.open() as bucket:
        await bucket.put("a", b"data")


@pytest.mark.real_time
@pytest.mark.parametrize(
    ("error", "cause"),
    [
        ((400, "ExpiredToken", "The provided token has expired."), "have expired"),
        ((400, "KMS.DisabledException", "arn:aws:kms:us-east-1:1:key/1 is disabled."), "its KMS key"),
        ((403, "AccessDenied", "Cannot upload files, storage cap exceeded."), "spending cap"),
        ((403, "AccessDenied", "Access Denied because object protected by object lock."), "Object Lock"),
        ((403, "AccessDenied", "with an explicit deny in a resource-based policy"), "because of a policy"),
        ((507, "XMinioStorageFull", ""), "is full"),
        ((400, "Odd", ""), "rejected the request"),
    ],
)
async def test_a_permanent_error_names_its_cause_without_a_retry(s3, error, cause):
    s3.rule = lambda _request: error
    with pytest.raises(NotAvailable, match=cause), s3.open() as bucket:
        await (bucket.put if error[0] == 507 else bucket.put_once)("a", b"data")
    methods = [request.method for request in s3.server.requests]
    assert len(methods) == len({*methods})


@pytest.mark.real_time
@pytest.mark.parametrize(("error", "exit_code"), [(DENIED, 1), ((503, "SlowDown", ""), 3)])
async def test_the_exit_code_tells_whether_another_attempt_can_help(s3, error, exit_code):
    s3.rule = lambda _request: error
    with pytest.raises(NotAvailable) as raised, s3.open() as bucket, limit_retries(0):
        await bucket.get("a")
    assert _exit_code(raised.value) == exit_code


@pytest.mark.real_time
@pytest.mark.parametrize("prefix", ["", "a b/ü&'#%41+"])
@pytest.mark.parametrize("foreign", ["/a", "x//a", "x/2//a", "x/../a", "x/./a", "x/a\tb"])
async def test_a_name_that_the_library_rejects_is_left_out_of_listings(s3, foreign, prefix):
    names = [f"x/{number}/a" for number in range(5)]
    with s3.open(prefix=prefix) as bucket:
        for name in names:
            await bucket.put(name, b"data")
        s3.objects[min(s3.objects).removesuffix(names[0]) + foreign] = b"foreign"
        assert await bucket.sizes("x") == dict.fromkeys(names, 4)
        assert await bucket.sizes_after("x", names[0]) == dict.fromkeys(names[1:], 4)
        assert await bucket.folders() == ["x"]
        assert await bucket.folders("x") == [name.removesuffix("/a") for name in names]


class Failing(SlowStore):
    """Fails each request with ``error`` for some seconds of virtual time."""

    def __init__(self, error, seconds):
        super().__init__(pause=0, a=b"data")
        self.error, self.times, self.until = error, [], asyncio.get_running_loop().time() + seconds

    def _request(self):
        self.times.append(asyncio.get_running_loop().time())
        if self.times[-1] < self.until:
            raise OSError(self.error)

    async def head_async(self, name):
        self._request()
        return await super().head_async(name)

    async def put_async(self, name, data, **options):
        self._request()
        await super().put_async(name, data, **options)

    async def list_with_delimiter_async(self, _parent):
        self._request()
        return {"common_prefixes": []}

    async def list(self, _folder, *, offset=""):
        """Send one name, and then fail."""
        self._request()
        for name in sorted(name for name in self.objects if name > offset):
            yield [{"path": name, "size": 0}]
            raise OSError(self.error)


@pytest.mark.parametrize(
    "error",
    [
        SLOW_DOWN,
        "status code: 500",
        "status code: 429",
        "status code: 400 <Code>RequestTimeout</Code>",
        "status code: 400 <Code>IncompleteBody</Code>",
        "status code: 409 <Code>ConditionalRequestConflict</Code>",
    ],
)
@pytest.mark.parametrize("call", [("get", "a"), ("put", "a", b""), ("exists", "a"), ("folders",), ("sizes", "")])
async def test_each_request_outlasts_a_temporary_error_with_growing_pauses(error, call):
    failing = Failing(error, 20)
    await getattr(failing.bucket(), call[0])(*call[1:])
    pauses = [later - earlier for earlier, later in itertools.pairwise(failing.times[:7])]
    assert pauses == sorted(pauses)
    assert len(failing.times) < 16


async def test_a_listing_continues_at_its_last_name():
    failing = Failing(SLOW_DOWN, 0)
    failing.objects = {f"{number:03d}": b"" for number in range(100)}
    assert [*await failing.bucket().sizes("")] == [*failing.objects]


async def test_a_connection_is_retried_by_time_only_while_the_store_is_known_to_answer():
    failing = Failing(REFUSED, 0)
    bucket = failing.bucket()

    async def attempts_in_outage():
        failing.times, failing.until = [], float("inf")
        with pytest.raises(BucketUnreachable), explained_errors(SPEC):
            await bucket.exists("a")
        return len(failing.times)

    assert await attempts_in_outage() == 3
    failing.until = 0
    await bucket.exists("a")
    await attempts_in_outage()
    assert failing.times[-1] - failing.times[0] == pytest.approx(RETRY_SECONDS, abs=0.2)
    assert await attempts_in_outage() == 3


@pytest.mark.parametrize("limit", [total_timeout, silence_timeout])
async def test_retries_use_the_time_of_the_caller_and_then_report_the_cause(limit):
    async with limit(8):
        await Failing(SLOW_DOWN, 6.8).bucket().put("a", b"")
    with pytest.raises(NotAvailable, match=r"currently unavailable \(503 SlowDown\)"), explained_errors(SPEC):
        async with limit(8):
            await Failing(SLOW_DOWN, 9).bucket().put("a", b"")


async def test_a_caller_can_limit_the_retries():
    with pytest.raises(OSError, match="SlowDown"), limit_retries(1):
        await Failing(SLOW_DOWN, 2).bucket().put("a", b"")
    await Failing(SLOW_DOWN, 2).bucket().put("a", b"")


async def test_each_attempt_of_an_upload_needs_the_permission():
    failing, asked = Failing(SLOW_DOWN, 5), []
    bucket = ObjectStore(failing)

    async def ask():
        asked.append(True)

    bucket.before_write = ask
    await bucket.put("a", b"")
    assert len(asked) == len(failing.times) > 1
