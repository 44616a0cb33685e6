"""`Contexts`: makes an `ssl.SSLContext` from PEM files, and a new one when they change.

Each handshake looks at the files, so nothing polls. If the new files cannot be used, the old context stays, because an operator does not
replace a certificate and its key in the same instant. A revocation applies even then, because `TrustWatch` reads the trust file by itself.

OpenSSL reads files and the date from the machine, not from a `Host`. So this module does too, also in a simulation.
"""

from __future__ import annotations

import logging
import os
import re
import ssl
from base64 import b64decode
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

import trio

from trmq.errors import ConfigError

from .certificates import CLIENT, SERVER, in_use
from .der import from_pem, validity
from .settings import Tls
from .trust import Trust
from .trust_watch import TrustWatch, file_stamps

log = logging.getLogger("trmq.tls")

RETRY_S = 10.0
"""Files that could not be used are tried again after this time, even if they are the same."""
VERSIONS = {"TLSv1.2": ssl.TLSVersion.TLSv1_2, "TLSv1.3": ssl.TLSVersion.TLSv1_3}
_ENCRYPTED_KEY = re.compile(rb"-----BEGIN ENCRYPTED PRIVATE KEY-----\s*([A-Za-z0-9+/]{32})")
_RETIRED_CIPHER = re.compile(rb"\x2a\x86\x48\x86\xf7\x0d\x01\x0c\x01[\x01\x02\x05\x06]")
"""The object ids of RC4 and RC2 in PKCS#12. Apache's guide to TLS encrypts its keys so."""


class Names(NamedTuple):
    """The names under which the user knows the settings, for error texts."""

    trust: str
    certificate: str
    key: str
    key_password: str
    check_hostname: str = ""


ARGUMENTS = Names("Tls(trust=)", "Tls(certificate=)", "Tls(key=)", "Tls(key_password=)", "Tls(check_hostname=)")
CLIENT_KEYS = Names(*(f"tls.client.{key}" for key in ("trustCertPath", "certPath", "keyPath", "keyPassword", "checkHostname")))
SERVER_KEYS = Names(*(f"tls.server.{key}" for key in ("trustCertPath", "certPath", "keyPath", "keyPassword")))


class Contexts:
    """Supplies the current `ssl.SSLContext` for one side of connections: a server's if `names` is `SERVER_KEYS`, else a client's.

    With `optional`, a server also accepts a client without a certificate. The constructor raises `ConfigError` if the settings or the files
    cannot be used.
    """

    def __init__(
        self, tls: Tls, names: Names, protocols: str = "TLSv1.2,TLSv1.3", ciphers: str = "", *, optional: bool = False, alpn: str = ""
    ) -> None:
        self.names = names
        self._alpn = alpn
        self._tls = tls
        self._protocols = protocols
        self._ciphers = ciphers
        self._optional = optional
        self._paths = [os.fspath(path) for path in (tls.trust, tls.certificate, tls.key) if path]
        self._seen = file_stamps(self._paths)
        self._end = datetime.max.replace(tzinfo=UTC)
        self._watch: TrustWatch | None = None
        if tls.verify and tls.trust:
            file = os.fspath(tls.trust)
            self._watch = TrustWatch(file, lambda: _load_trust(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), names.trust, file))
        self._context = self._load()
        self._problem = ""
        self._retry_at = 0.0
        if tls.certificate and names is not ARGUMENTS:
            in_use[self] = SERVER if names is SERVER_KEYS else CLIENT

    def certificate_end(self) -> datetime:
        """Return when the certificate for the next handshake expires.

        It looks at the files first. So a renewal shows even if no client has connected since.
        """
        self.current()
        return self._end

    def recent_trust(self) -> Trust | None:
        """Return the recent content of the trust file, for checks of open connections. None if no trust file is in use."""
        return None if self._watch is None else self._watch.recent()

    def current(self) -> ssl.SSLContext:
        """Return the context for a new connection. Loads the files again if they have changed, and only logs a failure of that."""
        # The thread that looks at the trust file has not returned, so the volume may hang. A look from here would block the event loop.
        if self._watch is not None and self._watch.hangs:
            return self._context
        seen = file_stamps(self._paths)
        if seen != self._seen or (self._problem and trio.current_time() >= self._retry_at):
            self._seen = seen
            try:
                self._context = self._load()
                self._problem = ""
                log.info("new connections use the changed TLS files %s", ", ".join(self._paths))
            except ConfigError as error:
                if str(error) != self._problem:
                    log.error("the changed TLS files cannot be loaded, and the former TLS files stay in use, because %s", error)
                self._problem = str(error)
                self._retry_at = trio.current_time() + RETRY_S
        return self._context

    def _load(self) -> ssl.SSLContext:
        """Build a context from the settings and the files, or return the user's own context. Raises `ConfigError`."""
        tls = self._tls
        names = self.names
        server = self.names is SERVER_KEYS
        if tls.context is not None:
            if tls != Tls(context=tls.context):
                raise ConfigError(
                    "Tls(context=) replaces the other arguments of Tls: configure the SSLContext itself, and pass only context="
                )
            return tls.context
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if server else ssl.PROTOCOL_TLS_CLIENT)
        context.options |= ssl.OP_NO_RENEGOTIATION | ssl.OP_NO_TICKET
        if server:
            context.num_tickets = 0  # connections live long, and a resumed session would skip a changed trust
        if self._alpn:
            context.set_alpn_protocols([self._alpn])
        context.check_hostname = not server and tls.verify and tls.check_hostname
        context.verify_mode = ssl.CERT_NONE if not tls.verify else ssl.CERT_OPTIONAL if self._optional else ssl.CERT_REQUIRED
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # as in Java, any certificate in the file is an anchor
        _choose_algorithms(context, self._protocols, self._ciphers)
        if self._watch is not None and tls.trust:
            self._watch.use(_load_trust(context, names.trust, tls.trust))
        elif tls.verify:
            context.load_default_certs()
        if tls.certificate:
            self._load_own(context, tls.certificate, tls.key or tls.certificate)
        elif tls.key:
            raise ConfigError(f"{names.key} needs a certificate: set {names.certificate}")
        return context

    def _load_own(self, context: ssl.SSLContext, certificate: str | os.PathLike[str], key: str | os.PathLike[str]) -> None:
        """Load this side's certificate and private key into `context`. Raises `ConfigError` with the probable cause of a failure."""
        names = self.names
        password = self._tls.key_password
        end = _checked_end(names.certificate, certificate)
        key_text = _read(names.key, key)
        if b"PRIVATE KEY-----" not in key_text:
            raise ConfigError(f"{key} has no private key: set {names.key} to the PEM file with the private key of {certificate}")
        try:
            context.load_cert_chain(certificate, key, lambda: password or "")  # without a function, OpenSSL asks at the terminal
        except (OSError, ValueError) as error:
            reason = getattr(error, "reason", None)
            if reason in ("KEY_VALUES_MISMATCH", "KEY_TYPE_MISMATCH", "NO_CERTIFICATE_ASSIGNED"):
                problem = f"the private key in {key} does not belong to the certificate in {certificate}: correct {names.key}"
            elif password and _has_retired_cipher(key_text):
                problem = (
                    f"the private key in {key} is encrypted with RC4 or RC2 (PBE-SHA1-RC4-128), which OpenSSL 3 has switched off: convert "
                    f"it with `openssl pkcs8 -topk8 -v2 aes256 -provider legacy -provider default -in {key} -out new.key`"
                )
            elif b"ENCRYPTED" in key_text:
                problem = f"the password of the private key in {key} is {'wrong' if password else 'missing'}: set {names.key_password}"
            else:
                problem = f"OpenSSL refuses {certificate} with the private key in {key} ({reason or 'damaged PEM'}): replace them"
            raise ConfigError(problem) from None
        self._end = end


def _load_trust(context: ssl.SSLContext, name: str, path: str | os.PathLike[str]) -> Trust:
    """Load the trust file into `context`, and return its content. Raises `ConfigError`, which names the setting `name`."""
    text = _read(name, path)
    try:
        context.load_verify_locations(path)
        trust = Trust(text)
    except (OSError, ValueError, IndexError):
        raise ConfigError(f"{name} names {path}, which has no certificate: give a PEM file") from None
    if not context.cert_store_stats()["x509"]:
        raise ConfigError(f"{name} names {path}, which has only a revocation list: add the certificate of its certificate authority")
    return trust


def _has_retired_cipher(key_text: bytes) -> bool:
    """Whether a PEM key is encrypted with RC4 or RC2, which OpenSSL 3 has switched off."""
    found = _ENCRYPTED_KEY.search(key_text)
    return found is not None and _RETIRED_CIPHER.search(b64decode(found[1])) is not None


def _read(name: str, path: str | os.PathLike[str]) -> bytes:
    try:
        return Path(path).read_bytes()
    except OSError as error:
        raise ConfigError(f"{name} names {path}, which cannot be read: {error.strerror}") from None


def _choose_algorithms(context: ssl.SSLContext, protocols: str, ciphers: str) -> None:
    """Apply the settings `tls.protocols` and `tls.ciphers` to `context`. Raises `ConfigError`.

    Python cannot restrict the suites of TLS 1.3. A list that has only such suites switches TLS 1.2 off.
    """
    versions = [VERSIONS[name.strip()] for name in protocols.split(",")]
    suites = [name.strip() for name in ciphers.split(",") if name.strip()]
    older = [_openssl_name(name) for name in suites if not name.startswith(("TLS_AES_", "TLS_CHACHA20_"))]
    context.minimum_version = ssl.TLSVersion.TLSv1_3 if suites and not older else min(versions)
    context.maximum_version = max(versions)
    if context.minimum_version > context.maximum_version:
        raise ConfigError("tls.ciphers has only suites of TLS 1.3: add TLSv1.3 to tls.protocols")
    try:
        if older:
            context.set_ciphers(":".join(older))
    except ssl.SSLError:
        raise ConfigError(f"tls.ciphers={ciphers} has no suite that OpenSSL offers: correct the names, or leave the setting out") from None


def _openssl_name(suite: str) -> str:
    """Translate a suite's standard name for OpenSSL: TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256 becomes ECDHE-RSA-AES128-GCM-SHA256."""
    return re.sub(r"^TLS_(RSA_)?|WITH_|CBC_|(?<=AES)_|(?<=POLY1305)_SHA256", "", suite).replace("_", "-")


def _checked_end(name: str, path: str | os.PathLike[str]) -> datetime:
    """Return when the file's first certificate expires. Raises `ConfigError` if there is none, or if it is not valid now.

    OpenSSL loads an expired certificate without an error, and then each peer refuses it.
    """
    text = _read(name, path)
    try:
        begins, ends = validity(from_pem(text)[0])
    except (ValueError, IndexError):
        raise ConfigError(f"{name} names {path}, which has no certificate: give a PEM file") from None
    now = datetime.now(UTC)
    if now > ends:
        raise ConfigError(f"the certificate in {path} ({name}) expired on {ends:%Y-%m-%d %H:%M} UTC: renew it")
    if now < begins:
        raise ConfigError(f"the certificate in {path} ({name}) is valid only from {begins:%Y-%m-%d %H:%M} UTC: check this machine's clock")
    return ends
