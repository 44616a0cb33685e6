"""Settings of TLS that cannot work are refused at the start, in one sentence."""

from __future__ import annotations

import shutil
import subprocess
from datetime import UTC, datetime
from pathlib import Path

import pytest
from cryptography.hazmat.primitives import serialization

import trmq
from simulated.tls.certificates import PAST
from trmq.config import BrokerConfig, KeyBarred, NamesrvConfig, changed, load_broker, load_namesrv, load_tls, properties_text
from trmq.sim.world import World
from trmq.tls import server_host


def refusal(**config: object) -> str:
    with pytest.raises(trmq.ConfigError) as caught:
        server_host(object(), BrokerConfig(**config))
    assert "\n" not in str(caught.value)
    return str(caught.value)


async def test_a_server_without_a_certificate_gets_no_layer():
    host = World(1).host("a")
    assert server_host(host, BrokerConfig()) is host


@pytest.mark.parametrize(
    ("config", "text"),
    [
        ({"tls_mode": "enforcing"}, "tls.server.mode=enforcing needs a certificate: set tls.server.certPath"),
        ({"tls_key_path": "k"}, "tls.server.keyPath needs a certificate"),
        ({"tls_client_auth": "require"}, "auth=require needs a certificate"),
        ({"tls_cert_path": "c", "tls_client_auth": "optional"}, "set tls.server.trustCertPath"),
        ({"tls_cert_path": "c", "tls_auth_client": True}, "checks no client"),
        ({"tls_cert_path": "missing.pem"}, "tls.server.certPath names missing.pem, which cannot be read: No such file"),
        ({"tls_cert_path": __file__}, "which has no certificate"),
        ({"tls_enable": True, "tls_client_trust_path": __file__}, "tls.client.trustCertPath names"),
        ({"use_tls": True, "tls_auth_server": False, "tls_client_key_path": "k"}, "set tls.client.certPath"),
        ({"tls_cert_path": "c", "tls_ciphers": "ROT13"}, "has no suite that OpenSSL offers"),
        ({"tls_cert_path": "c", "tls_ciphers": "TLS_AES_128_GCM_SHA256", "tls_protocols": "TLSv1.2"}, "add TLSv1.3"),
    ],
)
def test_half_a_configuration_is_refused(config, text):
    assert text in refusal(**config)


def test_a_certificate_that_no_peer_would_accept_is_refused(ca):
    (certificate, _), (old, old_key) = ca.issue("a"), ca.issue("a", **PAST)
    early, early_key = ca.issue("a", not_before=datetime(2999, 1, 1, tzinfo=UTC))
    assert "expired on 2021-02-03 04:05 UTC: renew it" in refusal(tls_cert_path=old, tls_key_path=old_key)
    assert "valid only from 2999-01-01" in refusal(tls_cert_path=early, tls_key_path=early_key)
    assert "does not belong to the certificate" in refusal(tls_cert_path=certificate, tls_key_path=old_key)
    assert "has no private key: set tls.server.keyPath" in refusal(tls_cert_path=certificate)
    with pytest.raises(trmq.ConfigError, match=r"\(Tls\(certificate=\)\) expired on"):
        trmq.connect("127.0.0.1:1", tls=ca.client(**PAST))


def test_an_encrypted_key_needs_its_password(ca):
    certificate, key = ca.issue("a")
    secret = serialization.load_pem_private_key(Path(key).read_bytes(), None)
    form = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.BestAvailableEncryption(b"sesame")
    Path(key).write_bytes(secret.private_bytes(*form))
    files = {"tls_cert_path": certificate, "tls_key_path": key}
    assert "is missing: set tls.server.keyPassword" in refusal(**files)
    assert "is wrong: set" in refusal(**files, tls_key_password="barley")
    config = BrokerConfig(**files, tls_key_password="sesame")
    server_host(object(), config)
    assert "sesame" not in properties_text(config) + repr(config) + repr(trmq.Tls(key_password="sesame"))


def test_apaches_file_is_read_and_other_sources_override_it(tmp_path):
    file = tmp_path / "tls.properties"
    file.write_text("tls.test.mode.enable=false\ntls.server.certPath=file.pem\ntls.server.keyPath=file.key\n")
    loaded = load_broker(f"tls.config.file={file}\ntls.server.keyPath=own.key", environment={"TRMQ_TLS_SERVER_MODE": "enforcing"})
    assert (loaded.config.tls_cert_path, loaded.config.tls_key_path, loaded.config.dials_tls) == ("file.pem", "own.key", True)
    assert loaded.origins["tls.server.certPath"] == f"{file} line 2"
    assert not load_namesrv("tls.server.mode=enforcing\ntls.enable=false").config.dials_tls
    assert load_tls({"TRMQ_TLS_ENABLE": "true", "TRMQ_LISTEN_PORT": "not for clients"}).dials_tls


@pytest.mark.parametrize("line", ["tls.config.file=none", "tls.protocols=TLSv1.1", "haTrustedAddresses=a:1"])
def test_a_bad_value_is_refused_with_its_key(line):
    with pytest.raises(trmq.ConfigError, match=f"line 1: {line.partition('=')[0]}"):
        load_broker(line)


def test_no_admin_command_switches_tls_off():
    with pytest.raises(KeyBarred):
        changed(NamesrvConfig(), "tls.server.mode=disabled", "admin command")


def test_a_key_with_the_cipher_of_apaches_guide_is_not_blamed_on_its_password(ca):
    certificate, key = ca.issue("a")
    words = ["openssl", "pkcs8", "-topk8", "-v1", "PBE-SHA1-RC4-128", "-provider", "legacy", "-provider", "default", "-passout", "pass:a"]
    if not shutil.which("openssl") or subprocess.run([*words, "-in", key, "-out", f"{key}.rc4"], capture_output=True).returncode:
        pytest.skip("needs the command openssl 3 with its legacy provider")
    assert "encrypted with RC4 or RC2" in refusal(tls_cert_path=certificate, tls_key_path=f"{key}.rc4", tls_key_password="a")
