"""Share links, through which guests on other machines watch or play in a local world.

There are two links with one secret each: ``look`` gives read access, and ``play`` also allows actions. The secrets and
the address are stored in ``share.json``, so that the links stay the same across restarts. The share proxy
(``share_proxy``) checks the secrets.
"""

from __future__ import annotations

import datetime
import errno
import json
import re
import secrets
import socket
from base64 import urlsafe_b64encode
from collections.abc import Callable
from pathlib import Path

from agentworld_client.util.files import write_atomically
from agentworld_client.util.os_errors import reason_of, system_refused
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField
from agentworld_node.supervisor.interfaces import default_address
from agentworld_node.supervisor.share_proxy import Door

PORT = 8443


@dataclass(frozen=True, kw_only=True)
class Wish:
    """A request to start, change or stop sharing a world with guests.

    ``at`` is the local address to listen on (``HOST``, ``HOST:PORT`` or ``auto``), and ``public`` is the HTTPS URL of
    the user's own reverse proxy. If both are empty, the previous address is used. ``renew`` replaces the secrets, which
    invalidates the old links, and ``off`` stops sharing.
    """

    at: str = ""
    public: str = ""
    renew: bool = False
    off: bool = False


class Invitations:
    """Starts and stops a world's share proxy, and stores the settings that keep its share links stable across
    restarts.
    """

    def __init__(self, folder: Path, gateway: Callable[[], str]):
        self._folder, self._file, self._gateway = folder, folder / "share.json", gateway
        self._door: Door | None = None
        self._open: dict[str, str] = {}
        self.links: dict[str, str] = {}
        """The URLs ``look`` and ``play``, and either the certificate's ``fingerprint`` or a reverse proxy's target,
        ``to``.
        """

    async def follow(self, wish: Wish) -> None:
        """Start, restart or stop the share proxy as requested, and store its settings.

        Raise an AgentWorldError if the address is unusable or the settings cannot be stored.
        """
        if wish.off and not wish.renew:
            return await self.close()
        kept, before = self._kept(wish), self._open
        if kept == before:
            return None
        await self.close()
        try:
            if not wish.off:
                await self._begin(kept, is_fixed=":" in kept["at"])
            write_atomically(self._file, json.dumps(kept).encode(), mode=0o600)
        except InvalidField:
            # Return to the previous address, so that a typo does not lock out the current guests.
            if before and not wish.renew:
                await self._begin(before, is_fixed=True)
            raise
        except OSError as error:
            await self.close()
            raise system_refused(error, "keeping the links", path=self._file) from error
        return None

    async def close(self) -> None:
        """Stop the share proxy and disconnect all guests. The stored secrets stay valid for the next start."""
        door, self._door, self._open, self.links = self._door, None, {}, {}
        if door is not None:
            await door.close()

    def _kept(self, wish: Wish) -> dict[str, str]:
        """Return the address and secrets to share with: the stored or default settings, updated by the request.

        Raise InvalidField for an invalid address, and for a damaged ``share.json`` unless the request renews the
        secrets.
        """
        new = {"look": secrets.token_urlsafe(16), "play": secrets.token_urlsafe(16)}
        kept = {"at": "auto", "public": "", "port": str(PORT), **new}
        try:
            stored = json.loads(self._file.read_text()) if self._file.exists() else kept
            kept = {name: "" + stored[name] for name in kept} | (new if wish.renew else {})
        except (OSError, ValueError, LookupError, TypeError) as error:
            if not wish.renew:
                remedy = "make new links while the world runs: agentworld share --renew"
                raise InvalidField("is damaged", field=str(self._file), remedy=remedy) from error
        if wish.public and not re.fullmatch(r"https://[\w.-]+(:\d+)?/?", wish.public):
            remedy = "give one like https://town.example.org: browsers sign only there"
            raise InvalidField("is no address with https", field="--public", value=wish.public, remedy=remedy)
        if wish.at or wish.public:
            kept |= {"at": wish.at or f"127.0.0.1:{kept['port']}", "public": wish.public.rstrip("/")}
        host, _, port = kept["at"].partition(":")
        kept |= {"host": default_address() if host == "auto" else host, "port": port or kept["port"]}
        if (
            not re.fullmatch(r"[1-9]\d*(\.\d+){3}:[1-9]\d*", f"{kept['host']}:{kept['port']}")
            or int(kept["port"]) > 65535
        ):
            remedy = "give one of this machine, like 192.168.1.5 or 192.168.1.5:8443, or auto"
            raise InvalidField("is no IPv4 address to be reached at", field="--at", value=kept["at"], remedy=remedy)
        return kept

    async def _begin(self, kept: dict[str, str], *, is_fixed: bool) -> None:
        """Start the share proxy and build the links, writing the port that was bound back to ``settings``.

        If the port is in use and ``is_port_fixed`` is false, any free port is used instead.
        """
        from agentworld_node.supervisor.share_certificate import server_context  # x509 is slow to import

        host, now = kept["host"], datetime.datetime.now(datetime.UTC)
        try:
            context, digest = (None, b"") if kept["public"] else server_context(self._folder, host, now)
            listening = socket.create_server((host, int(kept["port"])))
        except (OSError, ValueError) as error:
            if getattr(error, "errno", 0) == errno.EADDRINUSE and not is_fixed:
                kept["port"] = "0"
                return await self._begin(kept, is_fixed=True)
            says = f"nothing can listen there: {reason_of(error) if isinstance(error, OSError) else error}"
            remedy = "name an address of this machine and a free port: agentworld share --at ADDRESS:PORT, or auto"
            raise InvalidField(says, field="--at", value=f"{host}:{kept['port']}", remedy=remedy) from error
        kept["port"] = str(listening.getsockname()[1])
        here, mine = f"{host}:{kept['port']}", {name: kept[name] for name in ("play", "look")}
        self._door, self._open = Door(mine, self._gateway), kept
        await self._door.open(listening, context)
        start = kept["public"] or f"https://{here}"
        # The link ends with the certificate's fingerprint, so that client programs can pin the certificate.
        end = f".{urlsafe_b64encode(digest).decode().rstrip('=')}" if digest else ""
        self.links = {name: f"{start}/invite/{secret}{end}" for name, secret in mine.items()}
        self.links |= {"fingerprint": digest.hex(":").upper()} if digest else {"to": f"http://{here}"}
        return None
