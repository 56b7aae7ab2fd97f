"""The certificates with which the processes of a cluster run recognise each other.

Monarch checks that a certificate names the address that it has dialled, and a job's addresses are not known in advance.
So each host issues its own certificate. It gets the key of the controller's authority, encrypted with the run's secret.
"""

from __future__ import annotations

import base64
import contextlib
import datetime
import functools
import hmac
import ipaddress
import os
from collections.abc import Generator

from cryptography import x509
from cryptography.fernet import Fernet
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from monarch_titan import upstream

AUTHORITY, HOST = (x509.Name.from_rfc4514_string(f"CN=monarch_titan {name}") for name in ("run", "host"))

# The authority ends with the controller, so a certificate need not expire, and the clocks of hosts need not agree.
VALID_FROM = datetime.datetime(2000, 1, 1)
VALID_UNTIL = datetime.datetime(9999, 12, 31)


# Monarch's transport lasts as long as the process, also through several runs. So do the authority's key and the
# controller's certificate files.
_authority = functools.cache(Ed25519PrivateKey.generate)
_open_files = contextlib.ExitStack()


@functools.cache
def of_controller(address: str) -> dict[str, str]:
    """Return the environment variables that name this controller's certificate, its key and its authority."""
    return _open_files.enter_context(_issued(_authority(), address))


def sealed_authority(secret: str) -> str:
    """Return the key of this controller's authority, in a form that only those who know the secret can use."""
    return _cipher(secret).encrypt(_authority().private_bytes_raw()).decode()


def of_host(authority: str, secret: str, address: str) -> contextlib.AbstractContextManager[dict[str, str]]:
    """Like ``of_controller``, for a host that has the result of ``sealed_authority``."""
    return _issued(Ed25519PrivateKey.from_private_bytes(_cipher(secret).decrypt(authority)), address)


def _cipher(secret: str) -> Fernet:
    return Fernet(base64.urlsafe_b64encode(hmac.digest(secret.encode(), b"certificate authority", "sha256")))


@contextlib.contextmanager
def _issued(signer: Ed25519PrivateKey, address: str) -> Generator[dict[str, str]]:
    """Issue a certificate for an address, and yield the variables that name the files.

    Monarch reads the files for each connection. They are in this process's memory, where only the same user can open
    them, and where neither a full disk nor a cleaner of old temporary files ends a long run.
    """
    key = Ed25519PrivateKey.generate()
    pem = serialization.Encoding.PEM
    contents = (
        _certificate(HOST, key, signer, x509.SubjectAlternativeName([_name(address)])).public_bytes(pem),
        key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()),
        _certificate(AUTHORITY, signer, signer, x509.BasicConstraints(ca=True, path_length=0)).public_bytes(pem),
    )
    with contextlib.ExitStack() as files:
        paths = {}
        for variable, content in zip(upstream.TLS, contents, strict=True):
            files.callback(os.close, descriptor := upstream.memfd_create(variable))
            os.write(descriptor, content)
            paths[variable] = f"/proc/{os.readlink('/proc/self')}/fd/{descriptor}"
        yield paths


def _certificate(
    subject: x509.Name, key: Ed25519PrivateKey, signer: Ed25519PrivateKey, extension: x509.ExtensionType
) -> x509.Certificate:
    builder = x509.CertificateBuilder(
        issuer_name=AUTHORITY,
        subject_name=subject,
        public_key=key.public_key(),
        serial_number=x509.random_serial_number(),
        not_valid_before=VALID_FROM,
        not_valid_after=VALID_UNTIL,
    )
    return builder.add_extension(extension, critical=True).sign(signer, None)


def _name(address: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(address))
    except ValueError:
        return x509.DNSName(address)
