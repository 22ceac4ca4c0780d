"""Runs aiosmtpd until standard input ends. Prints the port, and then each mail as JSON.

With a certificate and a key as arguments, it requires STARTTLS and a password.
"""

import asyncio
import email.policy
import json
import ssl
import sys

from aiosmtpd.smtp import SMTP, Envelope, Session

DEFERRED: set[str] = set()


class Printer:
    async def handle_RCPT(
        self,
        _server: SMTP,
        _session: Session,
        envelope: Envelope,
        address: str,
        _options: list[str],
    ) -> str:
        if address.startswith("nobody@"):
            return "550 private-answer"
        if address.startswith("grey@") and address not in DEFERRED:
            DEFERRED.add(address)
            return "451 try again"
        envelope.rcpt_tos.append(address)
        return "250 OK"

    async def handle_DATA(self, server: SMTP, _session: Session, envelope: Envelope) -> str:
        mail = email.message_from_bytes(envelope.content, policy=email.policy.default)
        print(json.dumps([" ".join(envelope.rcpt_tos), mail.items(), mail.get_content()]))
        if envelope.rcpt_tos[0].startswith("mute@") and server.transport:
            server.transport.abort()
        return "250 OK"


def session() -> SMTP:
    tls = None
    if sys.argv[1:]:
        tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        tls.load_cert_chain(*sys.argv[1:])
    return SMTP(
        Printer(),
        hostname="localhost",
        tls_context=tls,
        require_starttls=bool(tls),
        auth_required=bool(tls),
        auth_callback=lambda _, *login: login == (b"me", b"p@ss"),
    )


async def main() -> None:
    server = await asyncio.get_running_loop().create_server(session, "127.0.0.1", 0)
    print(server.sockets[0].getsockname()[1])
    await asyncio.to_thread(sys.stdin.read)


asyncio.run(main())
