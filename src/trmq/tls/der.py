"""Reads the few fields of certificates and revocation lists that Python's `ssl` does not show.

The data is in DER, the binary encoding of ASN.1. Bad data raises `ValueError` or `IndexError`.

Source: RFC 5280, 4.1 and 5.1.
"""

from __future__ import annotations

import re
from base64 import b64decode
from datetime import datetime
from typing import NamedTuple

# Tags of elements.
SEQUENCE = 0x30
VERSION = 0xA0


class Element(NamedTuple):
    """One value of DER: its tag, and its content without the length."""

    tag: int
    content: bytes


class CertificateId(NamedTuple):
    """Identifies a certificate as a revocation list does. `issuer` is in the form of `_name`."""

    issuer: tuple[bytes, ...]
    serial_number: bytes


def from_pem(text: bytes, label: bytes = b"CERTIFICATE") -> list[bytes]:
    """The DER bytes of each block with this label in a PEM text."""
    return [b64decode(block) for block in re.findall(b"-----BEGIN " + label + b"-----([^-]*)-----END", text)]


def validity(certificate: bytes) -> list[datetime]:
    """The first and the last moment at which the certificate is valid."""
    times = [time.content.decode() for time in _elements(_signed_fields(certificate)[3].content)]
    # A time of 13 characters has a year of two digits, which means 1950 to 2049.
    century = ["" if len(time) > 13 else "19" if time >= "50" else "20" for time in times]
    return [datetime.strptime(first + time, "%Y%m%d%H%M%S%z") for first, time in zip(century, times, strict=True)]


def certificate_id(certificate: bytes) -> CertificateId:
    number, _algorithm, issuer, *_ = _signed_fields(certificate)
    return CertificateId(_name(issuer.content), number.content)


def revoked_ids(revocation_list: bytes) -> list[CertificateId]:
    """The certificates that a revocation list names. An empty list has no field for its entries."""
    _algorithm, issuer, *entries = (field.content for field in _signed_fields(revocation_list) if field.tag == SEQUENCE)
    name = _name(issuer)
    return [CertificateId(name, _elements(entry.content)[0].content) for entry in _elements(b"".join(entries))]


def signed_part(der: bytes) -> bytes:
    """The content that the issuer has signed, of a certificate or of a revocation list."""
    return _elements(_elements(der)[0].content)[0].content


def _name(der: bytes) -> tuple[bytes, ...]:
    """The values of a distinguished name, in lower case and with single spaces.

    A list and a certificate may write them with another string type, case or spacing (RFC 5280, 7.1).
    """
    values = [_elements(attribute.content)[1].content for part in _elements(der) for attribute in _elements(part.content)]
    return tuple(b" ".join(value.lower().split()) for value in values)


def _signed_fields(der: bytes) -> list[Element]:
    """The fields of the signed part, without a certificate's version, which is optional."""
    return [field for field in _elements(signed_part(der)) if field.tag != VERSION]


def _elements(der: bytes) -> list[Element]:
    """Split DER bytes into their consecutive elements. Nested elements are not parsed."""
    found = []
    at = 0
    while at < len(der):
        start = at + 2
        size = der[at + 1]
        # The long form of a length: the low seven bits give the number of bytes that hold it.
        if size > 0x7F:
            start += size & 0x7F
            size = int.from_bytes(der[at + 2 : start])
        found.append(Element(der[at], der[start : start + size]))
        at = start + size
    return found
