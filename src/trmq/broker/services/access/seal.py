"""`Seal`: hides a user's password, and binds it to that user's rights. It needs the extra [acl].

The cipher is AES-SIV (RFC 5297). It needs no nonce, so all brokers of a group make the same bytes from the same user. People choose the
secret, so scrypt makes each guess costly for somebody who has only the store. Its salt is the access key, which the brokers share too.

Upholds P-ACC-4.
"""

from __future__ import annotations

from functools import lru_cache

import msgspec

from trmq.common.installation import needs_extra
from trmq.credentials import Credentials
from trmq.errors import ConfigError

try:
    from cryptography.exceptions import InvalidTag
    from cryptography.hazmat.primitives.ciphers.aead import AESSIV
    from cryptography.hazmat.primitives.kdf.scrypt import Scrypt
except ImportError as error:
    raise ConfigError(f"innerClientAuthenticationCredentials {needs_extra('acl')}") from error

BLOCK_BYTES = 32
"""A password is filled up to a multiple of this, to hide its length."""


@lru_cache(maxsize=8)  # a process may run several brokers
def _key(credentials: Credentials) -> bytes:
    """Derive the cipher's key from the brokers' inner credentials."""
    salt = f"trmq users: {credentials.access_key}".encode()
    return Scrypt(salt, length=64, n=1 << 14, r=8, p=1).derive(credentials.secret_key.encode())


class Seal:
    """`rights` is any value that JSON can show."""

    def __init__(self, credentials: Credentials) -> None:
        self._cipher = AESSIV(_key(credentials))

    def close(self, password: bytes, rights: object) -> bytes:
        """Encrypt the password, so that `open` returns it only with the same key and the same `rights`."""
        return self._cipher.encrypt(password + b"\x80" + bytes(-(len(password) + 1) % BLOCK_BYTES), [msgspec.json.encode(rights)])

    def open(self, sealed: bytes, rights: object) -> bytes | None:
        """The password. None if it was sealed with another key, or with other rights."""
        try:
            return self._cipher.decrypt(sealed, [msgspec.json.encode(rights)]).rstrip(b"\0")[:-1]
        except InvalidTag:
            return None
