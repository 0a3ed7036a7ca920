"""Access a world's objects in an S3-compatible bucket, and translate the store's errors into advice.

Never show an error of the store verbatim, because some contain the access key ID.

A download fails only if the store sends nothing for a minute. The library does not report the progress of an upload.
While one runs, we therefore check that the store still answers, and allow it the time that a very slow link needs.

Some buckets forbid overwriting. A damaged object stays in such a bucket, and its repair is stored beside it as a
*replacement*. Readers use a replacement only if the object is damaged, so that an upload cannot hide a locked object.
"""

from __future__ import annotations

import asyncio
import contextlib
import datetime
import os
import re
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from agentworld_client.bucket.progress import note_progress
from agentworld_client.bucket.workload_identity import WorkloadIdentityError, find_identity
from agentworld_core.blob_protocol import MAX_BLOB_BYTES
from agentworld_core.errors import AgentWorldError, NotAvailable, TooLarge
from agentworld_core.manifests.delivery_spec import SecretEntry
from agentworld_core.manifests.world_spec import ObjectStoreSpec

if TYPE_CHECKING:
    from obstore.store import ClientConfig, S3Credential, S3CredentialProvider, S3Store


_UNREACHABLE = "is unreachable"
_FULL = r"status code: 507|<Code>\w*(Quota|Full)|quota is reached"  # Garage has only the code AccessDenied for it
_REFUSED = r"status code: (403|405|409|412)|<Code>(MaxVersionsExceeded|\w*Locked)|WORM"

ERROR_PATTERNS = (
    (
        r"^no key|ValueError: no key|\[Errno",
        "has no usable credentials configured",
        "set secretRef to a Secret that contains accessKeyId and secretAccessKey",
    ),
    (r"TimeTooSkewed", "rejected the request because of clock skew", "synchronize the clocks (NTP)"),
    (_FULL, "is full", "free up space or increase its quota"),
    (
        r"<Code>InvalidObjectState",
        "has archived objects",
        "restore them to a storage class with immediate access, and disable lifecycle rules that archive objects",
    ),
    (r"<Code>\w*DomainForbidden", "requires virtual-hosted-style requests", "set pathStyle to false"),
    (
        r"redirect|<Code>(AuthorizationHeaderMalformed|IllegalLocation|\w*Region)",
        "is in a different region",
        "set region to the bucket's region",
    ),
    (
        r"status code: 40[13]",
        "denied access",
        "check secretRef and region (currently {region}), and allow the credentials to list, read and write objects",
    ),
    (r"status code: 404", "does not exist", "create the bucket, or check the bucket setting"),
    (r"status code: ", "is currently unavailable", "check the logs of the object store"),
    (
        r"InvalidCertificate",
        "has an untrusted TLS certificate",
        "add its CA to spec.trust.caBundle, or for a command, to the file in AWS_CA_BUNDLE",
    ),
    (
        r"InvalidMessage\(|AlertReceived\(|PeerIncompatible\(",
        "failed the TLS handshake",
        "check that the port in endpoint serves TLS 1.2 or later, and needs no client certificate",
    ),
    (
        r"HTTP error",
        _UNREACHABLE,
        "check endpoint and pathStyle, and allow the nodes and the operator to connect to this host",
    ),
    (r"", "returned an invalid response", "check that endpoint is an S3-compatible object store"),
)
"""(Pattern in the library's error text, cause, remedy). The first match applies.

The error text itself is never shown, because servers echo parts of the access key in it.
"""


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


class ChecksumRequired(NotAvailable):
    """The bucket accepts only uploads with a checksum, as buckets with Object Lock do.

    Checksums are not sent by default, because some other stores reject them.
    """


class BucketUnreachable(NotAvailable):
    """This process cannot connect to the object store. Another one, behind other firewall rules, may be able to."""


class OverwriteRefused(NotAvailable):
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

    def __init__(self, store: S3Store):
        self._store = store
        self._uploading_bytes = 0
        self.before_write: Callable[[], Awaitable[None]] | None = None
        """Awaited before each upload, which it can forbid by raising an error."""

    async def get(self, name: str, *, limit: int = MAX_BLOB_BYTES) -> bytes | None:
        """Return the content of an object, or None if it does not exist.

        Raises TooLarge for an object of more than ``limit`` bytes, without downloading all of it.
        """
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

        if self.before_write is not None:
            await self.before_write()
        try:
            await self._upload(name, data)
        except (BaseError, OSError) as error:
            if not re.search(_REFUSED, str(error)) or re.search(_FULL, str(error)):
                raise
            with contextlib.suppress(TooLarge):  # a larger object has other content
                stored = await self.get(name, limit=len(data))
                if stored is None:
                    raise
                if stored == data:
                    return
            raise _overwrite_error(name) from None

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

    async def _upload(self, name: str, data: bytes) -> None:
        upload = asyncio.ensure_future(self._store.put_async(name, data, use_multipart=False))
        self._uploading_bytes += len(data)
        waited_seconds = needed_seconds = 0.0
        try:
            while not (await asyncio.wait([upload], timeout=PROBE_SECONDS))[0]:
                waited_seconds += PROBE_SECONDS
                needed_seconds = max(needed_seconds, self._uploading_bytes / MIN_UPLOAD_RATE)  # they share the link
                if waited_seconds > SILENCE_SECONDS + needed_seconds:
                    raise _silence_error()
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
        try:
            return (await _receive(self._store.head_async(name)))["size"]
        except FileNotFoundError:
            return None

    async def sizes(self, folder: str, *, limit: int | None = None) -> dict[str, int]:
        """List the objects under the prefix ``folder``, and return their sizes by name, in name order.

        Raises TooLarge if there are more than ``limit``, by default a million.
        """
        limit = limit or MAX_LISTED_OBJECTS
        sizes = dict[str, int]()
        pages = aiter(self._store.list(folder))
        while (page := await _receive(anext(pages, None))) is not None:
            sizes |= {item["path"]: item["size"] for item in page}
            if len(sizes) > limit:
                raise TooLarge(f"has more than {limit} objects", field=folder, remedy=FOREIGN_OBJECTS_REMEDY)
        return dict(sorted(sizes.items()))

    async def sizes_after(self, folder: str, name: str) -> dict[str, int]:
        """Like ``sizes``, but list only the first ``OBJECTS_PER_LISTING`` objects that sort after ``name``."""
        pages = aiter(self._store.list(folder, offset=name, chunk_size=OBJECTS_PER_LISTING))
        page = await _receive(anext(pages, None)) or []
        listed = [(item["path"], item["size"]) for item in page]
        if listed != sorted(listed) or (listed and listed[0][0] <= name):  # the store does not sort, or cannot skip
            listed = [item for item in (await self.sizes(folder)).items() if item[0] > name]
        return dict(listed[:OBJECTS_PER_LISTING])

    async def folders(self, parent: str | None = None) -> list[str]:
        """Return the sorted prefixes ("folders") directly below ``parent``, by default below the world's prefix."""
        return sorted((await _receive(self._store.list_with_delimiter_async(parent)))["common_prefixes"])


async def _receive[T](answer: Awaitable[T]) -> T:
    """Await a small answer of the store, or the next part of a large one, and report it as progress."""
    try:
        async with asyncio.timeout(SILENCE_SECONDS):
            return await answer
    except TimeoutError:
        raise _silence_error() from None
    finally:
        note_progress()  # "not found" is an answer too, and any other error ends the operation


def _silence_error() -> OSError:
    """Return an error that ``explained_errors`` translates like the library's own timeouts."""
    return OSError("HTTP error: the store has stopped responding")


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
    checksums: bool = False,
    field: str = "spec.storage.objectStore",
    ca_bundle: str = "",
    is_foreign_bundle: bool = False,
    session_token: str | None = None,
) -> Iterator[ObjectStore]:
    """Yield an ``ObjectStore`` for the objects of a world in the bucket that ``spec`` describes.

    Store errors inside the ``with`` block are raised as NotAvailable, with a cause and a remedy. ``field`` is the
    setting that such an error points the user to. ``checksums`` adds a SHA-256 checksum to each upload.

    ``ca_bundle`` has PEM certificates to trust in addition to the system's. If it comes from a tenant
    (``is_foreign_bundle``), it does not apply to the token service, which receives this process's own token.

    ``session_token`` belongs to a temporary access key in ``secrets``.
    """
    # Imported lazily, because few worlds have a bucket.
    from obstore.store import S3Store

    with explained_errors(spec, checksums=checksums, field=field):
        # Without a provider, the library would request the machine's identity from a cloud metadata service.
        if spec.uses_workload_identity:
            credential = _identity_provider(spec, "" if is_foreign_bundle else ca_bundle)
        else:
            credential = _secret_provider(spec, secrets, (session_token or "").strip())
        # The library's timeout covers a whole transfer, and cannot be disabled. Its read timeout covers a whole upload.
        options: ClientConfig = {"allow_http": True, "connect_timeout": "3s", "timeout": "1day"}
        if ca_bundle:
            options["root_certificate"] = ca_bundle
        store = S3Store(
            spec.bucket,
            prefix="/".join([*filter(None, spec.prefix.split("/")), world_id]),
            # The credentials and the endpoint are explicit, so that environment variables cannot override them.
            credential_provider=credential,
            aws_endpoint_url_s3=spec.url,
            region=spec.signing_region,
            virtual_hosted_style_request=not spec.path_style,
            config={"checksum_algorithm": "SHA256"} if checksums else {},
            client_options=options,
            retry_config={"max_retries": 2, "retry_timeout": datetime.timedelta(seconds=20)},
        )
        yield ObjectStore(store)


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
def explained_errors(
    spec: ObjectStoreSpec, *, checksums: bool = False, field: str = "spec.storage.objectStore"
) -> Iterator[None]:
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
        cause, remedy = next((cause, remedy) for pattern, cause, remedy in ERROR_PATTERNS if re.search(pattern, text))
        error_type = BucketUnreachable if cause == _UNREACHABLE else NotAvailable
        if "Content-MD5" in text and not checksums:
            error_type = ChecksumRequired
        codes = " ".join(dict.fromkeys(re.findall(r"(?<=status code: )\d+|(?<=<Code>)\w{1,64}", text)))
        cause = f"the bucket {spec.bucket} at {spec.url} {cause}" + (f" ({codes})" if codes else "")
        if spec.uses_workload_identity:
            remedy = remedy.replace("check secretRef", "check the role")
        raise error_type(cause, field=field, remedy=remedy.replace("{region}", spec.signing_region)) from None
