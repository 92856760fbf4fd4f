"""Tests for validating and reloading TLS certificate files, and for expiry warnings."""

import asyncio
import dataclasses
import shutil
from itertools import permutations
from pathlib import Path
from types import SimpleNamespace

import pytest

from raftkv import node_config
from raftkv.base.certificate_names import get_common_name, is_node_certificate
from raftkv.cli.admin.certificates import CertificateAuthority, CertificatePaths
from raftkv.server.host.secrets import NodeSecrets
from raftkv.transport.tls.certificates import CertificateError, TlsFiles, load_tls_contexts
from raftkv.transport.tls.reloading import CertificateReloader
from tests.support.logs import capture_logs
from tools.harness.certificates import DAY_S, HOST, MinimalCertificate, ca, install_certificates, to_tls_files
from tools.harness.waiting import until

ADVERTISED_URL = "https://kv1.example.com:8001"


def broken_files(directory: Path) -> dict[str, tuple[TlsFiles, str]]:
    """Map each defect to files that have it, and to the expected error pattern."""
    own = CertificateAuthority(directory / "own")
    other = CertificateAuthority(directory / "other")
    node = own.issue_node_cert(["kv1"])
    foreign = other.issue_node_cert(["kv1"])
    user = own.issue_user_cert("alice")
    text = directory / "text"
    text.write_text("not a certificate\n")
    valid = to_tls_files(node)
    return {
        "missing": (TlsFiles(directory / "no", node.key, node.ca), "can't read .*no: No such file"),
        "not PEM": (TlsFiles(text, node.key, node.ca), "aren't a certificate and its key in PEM format"),
        "CA not PEM": (TlsFiles(node.certificate, node.key, text), "text has no certificate in PEM format"),
        "another key": (TlsFiles(node.certificate, foreign.key, node.ca), "isn't the key of"),
        "another CA": (
            TlsFiles(node.certificate, node.key, foreign.ca),
            "--tls-ca must contain the CA that signed it|self-signed",
        ),
        "a user's": (
            to_tls_files(user),
            "can't be used: unsuitable certificate purpose. "
            "A node certificate needs .* clientAuth|isn't a node's",
        ),
        "expired": (
            to_tls_files(own.issue_node_cert(["old"], -0.01)),
            "can't be used: certificate has expired",
        ),
        "another host": (valid, "Hostname mismatch, certificate is not valid for 'kv2'"),
    }


def test_invalid_tls_files_fail_to_load_with_single_line_error(tmp_path: Path) -> None:
    for case, (files, message) in broken_files(tmp_path).items():
        with pytest.raises(CertificateError, match=message) as raised:
            load_tls_contexts(files, "kv2" if case == "another host" else "")
        assert "\n" not in str(raised.value)


def test_outgoing_tls_context_checks_hostname_whether_or_not_own_host_is_given() -> None:
    for host in ("", HOST):
        assert load_tls_contexts(to_tls_files(ca().issue_node_cert(["some"])), host).outgoing.check_hostname


def test_only_certificate_with_node_uri_counts_as_node_certificate() -> None:
    alice = {"subject": ((("organizationName", "x"),), (("commonName", "alice"),))}
    assert (get_common_name(alice), is_node_certificate(alice)) == ("alice", False)
    assert is_node_certificate({"subjectAltName": (("DNS", "kv1"), ("URI", "urn:raftkv:node"))})
    assert not is_node_certificate({"subjectAltName": (("DNS", "urn:raftkv:node"),)})
    assert not is_node_certificate(None)


def replace(files: TlsFiles, issued: CertificatePaths) -> None:
    shutil.copy(issued.certificate, files.certificate)
    shutil.copy(issued.key, files.key)


async def test_reloader_loads_valid_replacement_and_logs_invalid_replacement(tmp_path: Path) -> None:
    files = to_tls_files(CertificateAuthority(tmp_path).issue_node_cert([HOST], days=30))
    reloader = CertificateReloader(files, HOST)
    first = reloader.current
    with capture_logs() as lines:
        watch_task = asyncio.create_task(reloader.watch_files())

        async def logged(event: str) -> None:
            await until(lambda: any(line["event"].startswith(event) for line in lines))
            lines.clear()

        replace(files, ca("another").issue_node_cert([HOST]))  # signed by another CA
        await logged("Can't load the new certificates")
        assert reloader.current is first
        assert reloader.has_reload_failed
        replace(files, CertificateAuthority(tmp_path / "new").issue_node_cert([HOST]))
        shutil.copy(tmp_path / "new" / "ca.crt", files.ca)
        await logged("Loaded the new certificates")
        assert reloader.current.expires_at_s > first.expires_at_s
        assert not reloader.has_reload_failed
        watch_task.cancel()


async def test_warning_is_logged_for_each_loaded_certificate_without_advertised_host(tmp_path: Path) -> None:
    authority = CertificateAuthority(tmp_path)
    files = to_tls_files(authority.issue_node_cert([HOST]))
    config = node_config(
        "n1",
        tmp_path,
        listen=f"{HOST}:8001",
        peer_listen=f"{HOST}:7001",
        cluster=f"n1={HOST}:7001",
        tls_cert=files.certificate,
        tls_key=files.key,
        tls_ca=files.ca,
        advertise=ADVERTISED_URL,
    )
    with capture_logs() as lines:
        reloader = NodeSecrets(config).certificates
        assert reloader is not None
        assert [line["url"] for line in lines] == [ADVERTISED_URL]
        for names, warned_urls in ((["*.example.com"], []), (["example.com"], [ADVERTISED_URL])):
            lines.clear()
            authority.issue_node_cert([HOST, *names])
            for _ in range(4):
                await reloader.reload_if_changed()
            assert lines[0]["event"] == "Loaded the new certificates"
            assert [line["url"] for line in lines[1:]] == warned_urls


async def test_request_reload_reloads_unchanged_certificate_files() -> None:
    reloader = CertificateReloader(to_tls_files(ca().issue_node_cert([HOST])), HOST)
    first = reloader.current
    watch_task = asyncio.create_task(reloader.watch_files())
    reloader.request_reload()
    await until(lambda: reloader.current is not first)
    watch_task.cancel()


@pytest.mark.mostly_slow
@pytest.mark.parametrize(
    ("lifetime_days", "left_days", "event"),
    [
        (365, 15, None),
        (365, 13, "The TLS certificate expires soon"),
        (365, -1, "The TLS certificate has expired"),
        (10, 3, None),
        (10, 1, "The TLS certificate expires soon"),
    ],
)
async def test_expiry_warning_is_logged_only_near_or_after_certificate_expiry(
    lifetime_days: float, left_days: float, event: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    reloader = CertificateReloader(to_tls_files(ca().issue_node_cert(["old"], lifetime_days)), HOST)
    now_s = reloader.current.expires_at_s - left_days * 86_400
    monkeypatch.setattr("raftkv.transport.tls.reloading.time", SimpleNamespace(time=lambda: now_s))
    with capture_logs() as lines:
        watch_task = asyncio.create_task(reloader.watch_files())
        await asyncio.sleep(0)
        watch_task.cancel()
    assert [line["event"].partition(",")[0].partition(":")[0] for line in lines] == ([event] if event else [])


@pytest.mark.mostly_slow
@pytest.mark.parametrize("first", ["node", "issuing ca", "root ca"])
@pytest.mark.parametrize("is_issuer_trusted", [True, False])
async def test_expiry_time_and_warning_use_earliest_expiring_certificate_in_chain(
    tmp_path: Path, first: str, is_issuer_trusted: bool
) -> None:
    by_name: dict[str, MinimalCertificate] = {}
    issuer = None
    for name in ("root ca", "issuing ca", "node"):
        issuer = by_name[name] = MinimalCertificate(
            name, issuer, (-90 * DAY_S, DAY_S if name == first else 90 * DAY_S)
        )
    root, issuing, node = by_name.values()
    chain, cas = ([node], [root, issuing]) if is_issuer_trusted else ([node, issuing], [root])
    reloader = CertificateReloader(install_certificates(tmp_path, chain, cas), HOST)
    assert reloader.current.expires_at_s == by_name[first].expires_at_s
    with capture_logs() as lines:
        await reloader.reload_if_changed()
    assert [(line["event"], line["certificate"]) for line in lines] == [
        ("The TLS certificate expires soon: replace its files", first)
    ]


@pytest.mark.slow
def test_chain_expiry_uses_signing_ca_when_two_cas_share_name(tmp_path: Path) -> None:
    """This happens during CA rotation."""
    old = MinimalCertificate("ca", None, (-DAY_S, DAY_S))
    new = MinimalCertificate("ca", None, (-DAY_S, 9 * DAY_S))
    for signer in (old, new):
        for cas in ([old, new], [new, old]):
            assert (
                load_tls_contexts(
                    install_certificates(tmp_path, [MinimalCertificate("node", signer)], cas)
                ).expires_at_s
                == signer.expires_at_s
            )


def make_ca_hierarchy() -> dict[str, MinimalCertificate]:
    """Return a node's certificate, and several certificates with the name of its CA."""

    def days(count: int) -> tuple[float, float]:
        return -90 * DAY_S, count * DAY_S

    root = MinimalCertificate("root ca", None, days(80))
    other_root = MinimalCertificate("other root ca", None, days(70))
    old = MinimalCertificate("issuing ca", root, days(10))
    return {
        "root": root,
        "other_root": other_root,
        "old": old,
        "expired": MinimalCertificate("issuing ca", root, days(-1), key_of=old),
        "renewed": MinimalCertificate("issuing ca", root, days(20), key_of=old),
        "cross_signed": MinimalCertificate("issuing ca", other_root, days(30), key_of=old),
        "rekeyed": MinimalCertificate("issuing ca", root, days(40)),
        "node": MinimalCertificate("node", old, days(90)),
    }


@pytest.mark.slow
@pytest.mark.parametrize(
    ("chain", "cas", "last_to_work"),
    [
        ("renewed", "old root", "old"),
        ("old renewed", "old root", "old"),
        ("renewed", "old renewed root", "renewed"),
        ("renewed", "renewed old root", "renewed"),
        ("old", "renewed root", "renewed"),
        ("renewed", "expired renewed root", "renewed"),
        ("renewed", "root", "renewed"),
        ("old renewed", "root", "renewed"),
        ("renewed old", "root", "renewed"),
        ("expired old", "root", "old"),
        ("old", "rekeyed root", "old"),
        ("old rekeyed", "root", "old"),
        ("old cross_signed", "root", "old"),
        ("old cross_signed renewed", "root", "old"),
        ("old renewed cross_signed", "root", "renewed"),
        ("old cross_signed", "root other_root", "cross_signed"),
        ("old root", "renewed", "renewed"),
    ],
)
def test_expiry_time_is_when_openssl_stops_verifying_certificate(
    tmp_path: Path, chain: str, cas: str, last_to_work: str
) -> None:
    """The expected times are those of ``openssl verify -partial_chain -trusted_first -attime``."""
    by_name = make_ca_hierarchy()
    files = install_certificates(
        tmp_path,
        [by_name[name] for name in ("node", *chain.split())],
        [by_name[name] for name in cas.split()],
    )
    assert load_tls_contexts(files).expires_at_s == by_name[last_to_work].expires_at_s


async def test_expiry_time_and_warnings_include_users_ca_until_it_is_renewed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    authority = MinimalCertificate("ca")
    node = MinimalCertificate("node", authority, (-DAY_S, 50 * DAY_S))
    users_ca = MinimalCertificate("users ca", None, (-90 * DAY_S, DAY_S))
    files = install_certificates(tmp_path, [node], [authority, users_ca])
    reloader = CertificateReloader(files, HOST)
    assert reloader.current.expires_at_s == users_ca.expires_at_s
    with capture_logs() as lines:
        await reloader.reload_if_changed()
        later = SimpleNamespace(time=lambda: users_ca.expires_at_s + 1)
        monkeypatch.setattr("raftkv.transport.tls.reloading.time", later)
        await reloader.reload_if_changed()
        await reloader.reload_if_changed()
    assert [(line["event"].split(",")[0], line["certificate"], line["file"]) for line in lines] == [
        ("The TLS certificate expires soon: replace its files", "users ca", str(files.ca)),
        ("A CA has expired", "users ca", str(files.ca)),
    ]
    renewed = MinimalCertificate("users ca", key_of=users_ca)
    install_certificates(tmp_path, [node], [authority, renewed, users_ca])
    assert load_tls_contexts(files).expires_at_s == node.expires_at_s


@pytest.mark.slow
@pytest.mark.parametrize("order", list(permutations(["certificate", "key", "ca"])), ids="-".join)
async def test_reloader_keeps_old_certificate_until_all_files_are_fully_replaced(
    tmp_path: Path, order: tuple[str, ...]
) -> None:
    """The files are replaced in any order, and each is temporarily empty and then partly written."""
    old_ca = MinimalCertificate("old ca")
    new_ca = MinimalCertificate("new ca")
    new = MinimalCertificate("node", new_ca, (-DAY_S, 50 * DAY_S))
    files = install_certificates(tmp_path, [MinimalCertificate("node", old_ca)], [old_ca])
    reloader = CertificateReloader(files, HOST)
    first = reloader.current
    for name in order:
        whole = {"certificate": new.pem, "key": new.key, "ca": new_ca.pem}[name]
        for content in (b"", whole[:100], whole):
            assert reloader.current is first
            getattr(files, name).write_bytes(content)
            await reloader.reload_if_changed()
            await reloader.reload_if_changed()
    assert reloader.current.expires_at_s == new.expires_at_s


@pytest.mark.parametrize(("left_s", "is_used"), [(DAY_S, False), (1, True)])
async def test_reloader_delays_just_issued_certificate_unless_current_one_is_about_to_expire(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, left_s: int, is_used: bool
) -> None:
    """The delay allows for peers whose clocks are behind."""
    authority = MinimalCertificate("ca")
    clock = SimpleNamespace(time=lambda: now_s)
    old = MinimalCertificate("node", authority, (-DAY_S, DAY_S))
    new = MinimalCertificate("node", authority, (0, 50 * DAY_S))
    reloader = CertificateReloader(install_certificates(tmp_path, [old], [authority]), HOST)
    now_s = new.expires_at_s - 50 * DAY_S + 1
    chain = (reloader.current.chain_validity[0]._replace(expires_at_s=now_s + left_s),)
    reloader.current = dataclasses.replace(reloader.current, chain_validity=chain)
    monkeypatch.setattr("raftkv.transport.tls.reloading.time", clock)
    install_certificates(tmp_path, [new], [authority])
    await reloader.reload_if_changed()
    await reloader.reload_if_changed()
    assert (reloader.current.expires_at_s == new.expires_at_s) is is_used
    now_s += 5
    await reloader.reload_if_changed()
    assert reloader.current.expires_at_s == new.expires_at_s
