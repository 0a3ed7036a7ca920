"""Access a world's objects in an S3-compatible bucket, and translate the store's errors into advice.

Stores differ in what an upload must have. Object Lock demands a checksum, and Amazon S3's policy against overwriting
demands a condition, but other stores reject either one. An upload therefore gets them once the bucket has refused it.

Every request is repeated after a temporary error. The library's own retries are disabled, because they treat a wrong
address and a full disk like throttling, omit S3's temporary 400 and 409, and do not know the caller's deadline.

A download fails only if the store sends nothing for a minute. The library does not report the progress of an upload.
While one runs, we therefore check that the store still answers, and allow it the time that a very slow link needs.

Some buckets forbid overwriting. A damaged object stays in such a bucket, and its repair is stored beside it as a
*replacement*. Readers use a replacement only if the object is damaged, so that an upload cannot hide a locked object.
"""

from __future__ import annotations

import asyncio
import contextlib
import datetime
import functools
import math
import os
import random
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

from agentworld_client.bucket.lenient_listing import LenientListing
from agentworld_client.bucket.progress import last_retry_time, note_progress
from agentworld_client.bucket.store_errors import BucketRefused, Failure, diagnose, find_codes
from agentworld_client.bucket.workload_identity import WorkloadIdentityError, find_identity
from agentworld_core.backoff import backoff_delay
from agentworld_core.blob_protocol import MAX_BLOB_BYTES
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, NotAvailable, TooLarge
from agentworld_core.manifests.delivery_spec import SecretEntry
from agentworld_core.manifests.world_spec import ObjectStoreSpec

if TYPE_CHECKING:
    from obstore import PutMode
    from obstore.store import ClientConfig, S3Credential, S3CredentialProvider, S3Store


RETRY_SECONDS = 30.0
"""The time for which a request is repeated after its first temporary error."""
FIRST_PAUSE_SECONDS = 0.1
MAX_PAUSE_SECONDS = 5.0
CONNECT_ATTEMPTS = 3
"""The attempts to reach an address that is not known to answer."""
READ_CHUNK_BYTES = 16 * 1024
"""The least amount of a download that counts as progress."""
SILENCE_SECONDS = 60.0
PROBE_SECONDS = 20.0
"""The interval at which a running upload checks that the store answers."""
MIN_UPLOAD_RATE = 8_000
"""The bytes per second that the concurrent uploads must reach together. This ends one whose connection alone hangs."""
MAX_LISTED_OBJECTS = 1_000_000
"""The maximum number of objects in one listing. Each takes a few hundred bytes of memory."""
OBJECTS_PER_LISTING = 1000
MAX_REPLACEMENTS = 4
FOREIGN_OBJECTS_REMEDY = "remove from the bucket any objects that were not uploaded by a node"


@dataclass(eq=False, kw_only=True)
class StoreTraits:
    """The findings about a bucket's behavior. A process that opens it repeatedly keeps them, which saves requests."""

    answers: bool = False
    """Whether the store has answered, and has not been unreachable for the whole time of the retries since."""
    needs_checksum: bool = False
    needs_condition: bool = False


class _Silence(OSError):
    """A timeout that ``explained_errors`` translates like the library's own. It has taken too long to be retried."""

    def __init__(self) -> None:
        super().__init__("HTTP error: the store has stopped responding")


class BucketUnreachable(NotAvailable):
    """This process cannot connect to the object store. Another one, behind other firewall rules, may be able to."""


class OverwriteRefused(BucketRefused):
    """The bucket has refused an upload, and has an object of that name with other content."""


def with_replacements(name: str) -> list[str]:
    """Return the name of an object, followed by the names that its replacements can have."""
    return [name, *(f"{name}.repair{number}" for number in range(1, MAX_REPLACEMENTS + 1))]


def replaced_name(name: str) -> str:
    """Return the name of the object that a replacement stands for. Any other name is returned unchanged."""
    return re.sub(r"\.repair[0-9]$", "", name)


class ObjectStore:
    """Reads and writes objects under the prefix of one world.

    Create it with ``open_store``, which translates errors.
    """

    def __init__(
        self,
        store: S3Store,
        *,
        traits: StoreTraits | None = None,
        with_checksums: Callable[[], S3Store] | None = None,
        lenient_listing: LenientListing | None = None,
    ):
        self._store = store
        self._traits = traits or StoreTraits()
        self._with_checksums = functools.cache(with_checksums or (lambda: store))
        self._lenient_listing = lenient_listing
        self._uploading_bytes = 0
        self.before_write: Callable[[], Awaitable[None]] | None = None
        """Awaited before each upload, which it can forbid by raising an error."""

    async def get(self, name: str, *, limit: int = MAX_BLOB_BYTES) -> bytes | None:
        """Return the content of an object, or None if it does not exist.

        Raises TooLarge for an object of more than ``limit`` bytes, without downloading all of it.
        """
        return await self._retry(lambda: self._download(name, limit))

    async def _download(self, name: str, limit: int) -> bytes | None:
        try:
            response = await _receive(self._store.get_async(name))
        except FileNotFoundError:
            return None
        size, parts, bytes_left = response.meta["size"], list[bytes](), limit
        if size > limit:
            raise _too_large(name, limit)
        if size:
            stream = aiter(response.stream(min_chunk_size=READ_CHUNK_BYTES))
            while (part := await _receive(anext(stream, None))) is not None:
                # A server may send more bytes than the size that it announced.
                bytes_left -= len(part)
                if bytes_left < 0:
                    raise _too_large(name, limit)
                parts.append(bytes(part))
                if limit - bytes_left >= size:
                    break
        return b"".join(parts)

    async def get_intact[T](self, name: str, parse: Callable[[bytes], T], *, limit: int) -> T | None:
        """Return the parsed content of an object or of its first intact replacement, or None if it does not exist.

        ``parse`` runs in a thread, and raises an AgentWorldError for damaged content. The object's own error is raised
        if it has no intact replacement.
        """
        damage = None
        for candidate in with_replacements(name):
            try:
                data = await self.get(candidate, limit=limit)
                if data is None:
                    break
                return await asyncio.to_thread(parse, data)
            except AgentWorldError as error:
                damage = damage or error
        if damage is not None:
            raise damage
        return None

    async def has_intact(self, name: str, parse: Callable[[bytes], object], *, limit: int) -> bool:
        """Return whether ``get_intact`` finds intact content."""
        try:
            return await self.get_intact(name, parse, limit=limit) is not None
        except AgentWorldError:
            return False

    async def put(self, name: str, data: bytes) -> None:
        """Upload an object in a single request. Raises OverwriteRefused if the bucket keeps other content.

        A refusal is no error if the bucket has this content, from another node or from an attempt without an answer.
        """
        from obstore.exceptions import BaseError

        refusal, exists = None, False
        for is_conditional in (self._traits.needs_condition, not self._traits.needs_condition):
            try:
                await self._upload(name, data, is_conditional=is_conditional)
            except (BaseError, OSError) as error:
                failure = diagnose(error).failure
                if refusal is not None and failure is Failure.UNSUPPORTED:
                    break  # the store has no conditions, so the first refusal had another cause
                if failure not in (Failure.DENIED, Failure.KEPT):
                    raise
                refusal = refusal or error
            else:
                self._traits.needs_condition = is_conditional
                return
            try:
                stored = await self.get(name, limit=len(data))
            except TooLarge:
                exists = True
            else:
                if stored == data:
                    return
                exists = stored is not None
            # A policy may deny a new object for the lack of a condition. That policy may also have been lifted since.
            other_way_may_work = exists if is_conditional else (not exists and failure is Failure.DENIED)
            if not other_way_may_work:
                break
        assert refusal is not None
        raise _overwrite_error(name) if exists else refusal

    async def put_or_repair(
        self, name: str, data: bytes, *, is_intact: Callable[[], Awaitable[bool]] | None = None
    ) -> str:
        """Upload an object, or a replacement if the bucket keeps other content. Returns the name that it has used.

        ``is_intact`` tells whether other content will do, such as the same blocks with another node's certificates.
        """
        for candidate in with_replacements(name):
            try:
                await self.put(candidate, data)
            except OverwriteRefused:
                if is_intact is None or not await is_intact():
                    continue
            return candidate
        raise _overwrite_error(name)

    async def _upload(self, name: str, data: bytes, *, is_conditional: bool) -> None:
        """Upload an object, with a checksum if the bucket demands one. The condition is that it does not exist."""
        from obstore.exceptions import BaseError

        async def attempt() -> None:
            if self.before_write is not None:
                await self.before_write()
            store = self._with_checksums() if has_checksum else self._store
            mode: PutMode = "create" if is_conditional else "overwrite"
            await self._watch_upload(store.put_async(name, data, mode=mode, use_multipart=False), name, data)

        has_checksum = self._traits.needs_checksum
        try:
            await self._retry(attempt)
        except (BaseError, OSError) as error:
            if has_checksum or diagnose(error).failure is not Failure.NO_CHECKSUM:
                raise
            self._traits.needs_checksum = True
            await self._upload(name, data, is_conditional=is_conditional)

    async def _watch_upload(self, request: Awaitable[object], name: str, data: bytes) -> None:
        upload = asyncio.ensure_future(request)
        self._uploading_bytes += len(data)
        waited_seconds = needed_seconds = 0.0
        try:
            while not (await asyncio.wait([upload], timeout=PROBE_SECONDS))[0]:
                waited_seconds += PROBE_SECONDS
                needed_seconds = max(needed_seconds, self._uploading_bytes / MIN_UPLOAD_RATE)  # they share the link
                if waited_seconds > SILENCE_SECONDS + needed_seconds:
                    raise _Silence
                await self._size(name)
            upload.result()
            note_progress()
        finally:
            self._uploading_bytes -= len(data)
            if not upload.cancel() and not upload.cancelled():
                upload.exception()  # if the probe has failed too, asyncio would log this error with the access key ID

    async def put_once(self, name: str, data: bytes, *, is_intact: Callable[[], Awaitable[bool]] | None = None) -> None:
        """Upload an immutable object, unless it exists and either has this size or ``is_intact``."""
        size = await self._size(name)
        if size == len(data) or (size is not None and is_intact is not None and await is_intact()):
            return
        await self.put_or_repair(name, data, is_intact=is_intact)

    async def exists(self, name: str) -> bool:
        """Return whether an object exists, without downloading it."""
        return await self._size(name) is not None

    async def _size(self, name: str) -> int | None:
        """Return the size of an object, or None if it does not exist."""
        from obstore.exceptions import BaseError

        try:
            try:
                return (await self._retry(lambda: _receive(self._store.head_async(name))))["size"]
            except (BaseError, OSError) as error:
                if find_codes(error) not in (["400"], ["403"]):
                    raise
            # The answer to a HEAD request has no body, and only a body names the cause, such as an expired token.
            return (await self._retry(lambda: _receive(self._store.get_async(name)))).meta["size"]
        except FileNotFoundError:
            return None

    async def sizes(self, folder: str, *, limit: int | None = None) -> dict[str, int]:
        """List the objects under the prefix ``folder``, and return their sizes by name, in name order.

        Raises TooLarge if there are more than ``limit``, by default a million.
        """
        limit = limit or MAX_LISTED_OBJECTS
        sizes = dict[str, int]()
        async for page in self._pages(folder):
            sizes.update(page)
            if len(sizes) > limit:
                raise TooLarge(f"has more than {limit} objects", field=folder, remedy=FOREIGN_OBJECTS_REMEDY)
        return dict(sorted(sizes.items()))

    async def sizes_after(self, folder: str, name: str) -> dict[str, int]:
        """Like ``sizes``, but list only the first ``OBJECTS_PER_LISTING`` objects that sort after ``name``."""
        listed = list[tuple[str, int]]()
        async for page in self._pages(folder, after=name):
            listed += page
            if len(listed) >= OBJECTS_PER_LISTING:
                break
        if listed != sorted(listed) or (listed and listed[0][0] <= name):  # the store does not sort, or cannot skip
            listed = [item for item in (await self.sizes(folder)).items() if item[0] > name]
        return dict(listed[:OBJECTS_PER_LISTING])

    async def folders(self, parent: str | None = None) -> list[str]:
        """Return the sorted prefixes ("folders") directly below ``parent``, by default below the world's prefix."""
        listing = await self._list(lambda lister: _receive(lister.list_with_delimiter_async(parent)))
        return sorted(listing["common_prefixes"])

    async def _pages(self, folder: str, *, after: str = "") -> AsyncIterator[list[tuple[str, int]]]:
        """Yield the names and sizes in a folder. After an error, continue at the last name if the store sorts them."""
        stream: Any = None
        position, is_sorted = after, True

        async def next_page(lister: S3Store | LenientListing) -> Any:
            nonlocal stream
            current, stream = stream, None  # an error ends a stream
            if current is None:
                current = aiter(lister.list(folder, offset=position) if position else lister.list(folder))
            page = await _receive(anext(current, None))
            stream = current
            return page

        while (page := await self._list(next_page)) is not None:
            names = [position, *(item["path"] for item in page)]
            is_sorted = is_sorted and names == sorted(names)
            position = names[-1] if is_sorted else after
            yield [(item["path"], item["size"]) for item in page]

    async def _list[T](self, request: Callable[[S3Store | LenientListing], Awaitable[T]]) -> T:
        """Send a request for a listing, without the library if that rejects the name of a foreign object."""
        from obstore.exceptions import InvalidPathError

        try:
            return await self._retry(lambda: request(self._store))
        except InvalidPathError:
            if self._lenient_listing is None:
                raise
            return await self._retry(functools.partial(request, self._lenient_listing))

    async def _retry[T](self, request: Callable[[], Awaitable[T]]) -> T:
        """Send a request, and repeat it with growing pauses while its error is temporary and there is time."""
        from obstore.exceptions import BaseError

        loop, give_up_at, failures = asyncio.get_running_loop(), math.inf, 0
        while True:
            try:
                result = await request()
            except (BaseError, OSError, WorkloadIdentityError) as error:
                failure, failures = diagnose(error).failure, failures + 1
                if failure is Failure.TEMPORARY or (failure is not Failure.UNREACHABLE and find_codes(error)):
                    self._traits.answers = True
                if failure not in (Failure.TEMPORARY, Failure.UNREACHABLE) or isinstance(error, _Silence):
                    raise
                give_up_at = min(give_up_at, loop.time() + RETRY_SECONDS)
                seconds_left = min(give_up_at, last_retry_time()) - loop.time()
                if seconds_left < FIRST_PAUSE_SECONDS or (not self._traits.answers and failures >= CONNECT_ATTEMPTS):
                    self._traits.answers = failure is not Failure.UNREACHABLE
                    raise
            else:
                self._traits.answers = True
                return result
            pause = backoff_delay(failures, initial=FIRST_PAUSE_SECONDS, maximum=MAX_PAUSE_SECONDS)
            await asyncio.sleep(min(seconds_left, pause * random.uniform(0.75, 1)))  # noqa: S311 - not for security


async def _receive[T](answer: Awaitable[T]) -> T:
    """Await a small answer of the store, or the next part of a large one, and report it as progress."""
    try:
        async with asyncio.timeout(SILENCE_SECONDS):
            result = await answer
    except TimeoutError:
        raise _Silence from None
    except FileNotFoundError:
        note_progress()
        raise
    note_progress()
    return result


def _overwrite_error(name: str) -> OverwriteRefused:
    remedy = "allow the credentials to overwrite this object, or move it out of the bucket"
    return OverwriteRefused("has other content, and the bucket refuses to overwrite it", field=name, remedy=remedy)


def _too_large(name: str, limit: int) -> TooLarge:
    return TooLarge(
        f"exceeds the limit of {limit} bytes for this type of object", field=name, remedy=FOREIGN_OBJECTS_REMEDY
    )


Secrets = Callable[[SecretEntry], bytes]
"""A function that returns the current value of a Secret entry, or raises OSError or ValueError."""


def secrets_from_directory(folder: Path) -> Secrets:
    """Return a function that reads Secret entries from a directory with one file per entry, as nodes have them."""
    return lambda entry: (folder / entry.file_name).read_bytes()


@contextlib.contextmanager
def open_store(
    spec: ObjectStoreSpec,
    secrets: Secrets,
    world_id: str,
    *,
    traits: StoreTraits | None = None,
    field: str = "spec.storage.objectStore",
    ca_bundle: str = "",
    is_foreign_bundle: bool = False,
    session_token: str | None = None,
) -> Iterator[ObjectStore]:
    """Yield an ``ObjectStore`` for the objects of a world in the bucket that ``spec`` describes.

    Store errors inside the ``with`` block are raised as NotAvailable, with a cause and a remedy. ``field`` is the
    setting that such an error points the user to. ``traits`` has the findings from earlier uses of the bucket.

    ``ca_bundle`` has PEM certificates to trust in addition to the system's. If it comes from a tenant
    (``is_foreign_bundle``), it does not apply to the token service, which receives this process's own token.

    ``session_token`` belongs to a temporary access key in ``secrets``.
    """
    # Imported lazily, because few worlds have a bucket.
    from obstore.store import S3Store

    with explained_errors(spec, field=field):
        # Without a provider, the library would request the machine's identity from a cloud metadata service.
        if spec.uses_workload_identity:
            credential = _identity_provider(spec, "" if is_foreign_bundle else ca_bundle)
        else:
            credential = _secret_provider(spec, secrets, (session_token or "").strip())
        # The library's timeout covers a whole transfer, and cannot be disabled. Its read timeout covers a whole upload.
        options: ClientConfig = {"allow_http": True, "connect_timeout": "3s", "timeout": "1day"}
        if ca_bundle:
            options["root_certificate"] = ca_bundle
        prefix = "/".join([*filter(None, spec.prefix.split("/")), world_id])

        def connect(*, checksums: bool) -> S3Store:
            return S3Store(
                spec.bucket,
                prefix=prefix,
                # The credentials and the endpoint are explicit, so that environment variables cannot override them.
                credential_provider=credential,
                aws_endpoint_url_s3=spec.url,
                region=spec.signing_region,
                virtual_hosted_style_request=not spec.path_style,
                config={"checksum_algorithm": "SHA256"} if checksums else {},
                client_options=options,
                retry_config={"max_retries": 0},
            )

        yield ObjectStore(
            connect(checksums=False),
            traits=traits,
            with_checksums=lambda: connect(checksums=True),
            lenient_listing=LenientListing(spec=spec, prefix=prefix, credential=credential, ca_bundle=ca_bundle),
        )


def _secret_provider(spec: ObjectStoreSpec, secrets: Secrets, token: str) -> S3CredentialProvider:
    if not spec.secrets:
        raise ValueError("no key")

    def credential() -> S3Credential:
        key_id, key = (secrets(entry).decode(errors="replace").strip() for entry in spec.secrets)
        if not (key_id + token).isprintable():  # the library panics on a value that is invalid in an HTTP header
            raise ValueError("no key")
        # The library refreshes credentials that expire within five minutes. This expiry therefore makes it read
        # them again, and pick up a rotated key.
        expires_at = datetime.datetime.now(datetime.UTC) + datetime.timedelta(minutes=5)
        return {"access_key_id": key_id, "secret_access_key": key, "token": token or None, "expires_at": expires_at}

    credential()  # report a missing key before any request is sent
    return credential


def _identity_provider(spec: ObjectStoreSpec, ca_bundle: str) -> S3CredentialProvider:
    identity = find_identity(os.environ, spec.signing_region, ca_bundle=ca_bundle)

    async def credential() -> S3Credential:
        key = await identity.current_key()
        return {
            "access_key_id": key.key_id,
            "secret_access_key": key.secret,
            "token": key.token,
            "expires_at": key.expires_at,
        }

    return credential


@contextlib.contextmanager
def explained_errors(spec: ObjectStoreSpec, *, field: str = "spec.storage.objectStore") -> Iterator[None]:
    """Translate errors of the object store library into NotAvailable, with the cause and a remedy."""
    from obstore.exceptions import BaseError

    try:
        yield
    except (BaseError, OSError, ValueError) as error:
        text = str(error)
        # The library wraps an exception of the credential provider, and keeps only its type name and text.
        identity_failure = re.search(f"{WorkloadIdentityError.__name__}: (.*); (.*)", f"{type(error).__name__}: {text}")
        if identity_failure and "status code: " not in text:
            cause = f"workload identity for the bucket {spec.bucket} failed: {identity_failure[1]}"
            raise NotAvailable(cause, field=f"{field}.credentials", remedy=identity_failure[2]) from None
        _, cause, remedy, failure = diagnose(error)
        error_type = {Failure.UNREACHABLE: BucketUnreachable, Failure.TEMPORARY: NotAvailable}.get(
            failure, BucketRefused
        )
        codes = " ".join(find_codes(error))
        cause = f"the bucket {spec.bucket} at {spec.url} {cause}" + (f" ({codes})" if codes else "")
        if spec.uses_workload_identity:
            remedy = remedy.replace("check secretRef", "check the role")
        raise error_type(cause, field=field, remedy=remedy.replace("{region}", spec.signing_region)) from None
