"""Files that can't be used are found when they are loaded, and replaced ones are loaded by a running node."""

from __future__ import annotations

import asyncio
import dataclasses
import shutil
from itertools import permutations
from pathlib import Path
from types import SimpleNamespace

import pytest

from raftkv.base.certificate_names import get_common_name, is_node_certificate
from raftkv.cli.admin.certificates import CertificateAuthority, CertificatePaths
from raftkv.transport.tls.certificates import CertificateError, TlsFiles, load_tls_contexts
from raftkv.transport.tls.reloading import CertificateReloader
from tests.support.certificates import DAY_S, HOST, Minimal, ca, files_of, install
from tests.support.logs import capture_logs
from tests.support.waiting import until


def broken_files(directory: Path) -> dict[str, tuple[TlsFiles, str]]:
    """By what is wrong with them, and the error."""
    own = CertificateAuthority(directory / "own")
    other = CertificateAuthority(directory / "other")
    node = own.issue_node_cert(["kv1"])
    foreign = other.issue_node_cert(["kv1"])
    user = own.issue_user_cert("alice")
    text = directory / "text"
    text.write_text("not a certificate\n")
    sound = files_of(node)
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
            files_of(user),
            "can't be used: unsuitable certificate purpose. "
            "A node certificate needs .* clientAuth|isn't a node's",
        ),
        "expired": (files_of(own.issue_node_cert(["old"], -0.01)), "can't be used: certificate has expired"),
        "another host": (sound, "Hostname mismatch, certificate is not valid for 'kv2'"),
    }


def test_what_is_wrong_is_found_at_the_start(tmp_path: Path) -> None:
    for case, (files, message) in broken_files(tmp_path).items():
        with pytest.raises(CertificateError, match=message) as found:
            load_tls_contexts(files, "kv2" if case == "another host" else "")
        assert "\n" not in str(found.value)


def test_host_names_are_always_verified() -> None:
    for host in ("", HOST):
        assert load_tls_contexts(files_of(ca().issue_node_cert(["some"])), host).outgoing.check_hostname


def test_nodes_and_users_are_told_apart() -> None:
    alice = {"subject": ((("organizationName", "x"),), (("commonName", "alice"),))}
    assert (get_common_name(alice), is_node_certificate(alice)) == ("alice", False)
    assert is_node_certificate({"subjectAltName": (("DNS", "kv1"), ("URI", "urn:raftkv:node"))})
    assert not is_node_certificate({"subjectAltName": (("DNS", "urn:raftkv:node"),)})
    assert not is_node_certificate(None)


def replace(files: TlsFiles, issued: CertificatePaths) -> None:
    shutil.copy(issued.certificate, files.certificate)
    shutil.copy(issued.key, files.key)


async def test_changed_files_are_loaded(tmp_path: Path) -> None:
    """Broken ones aren't, and the log says why."""
    files = files_of(CertificateAuthority(tmp_path).issue_node_cert([HOST], days=30))
    found = CertificateReloader(files, HOST)
    first = found.current
    with capture_logs() as lines:
        following = asyncio.create_task(found.watch_files())

        async def logged(event: str) -> None:
            await until(lambda: any(line["event"].startswith(event) for line in lines))
            lines.clear()

        replace(files, ca("another").issue_node_cert([HOST]))  # signed by another CA
        await logged("Can't load the new certificates")
        assert found.current is first
        replace(files, CertificateAuthority(tmp_path / "new").issue_node_cert([HOST]))
        shutil.copy(tmp_path / "new" / "ca.crt", files.ca)
        await logged("Loaded the new certificates")
        assert found.current.expires_at_s > first.expires_at_s
        following.cancel()


async def test_they_are_loaded_when_asked_for() -> None:
    found = CertificateReloader(files_of(ca().issue_node_cert([HOST])), HOST)
    first = found.current
    following = asyncio.create_task(found.watch_files())
    found.request_reload()
    await until(lambda: found.current is not first)
    following.cancel()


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
async def test_a_warning_comes_in_time(
    lifetime_days: float, left_days: float, event: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    found = CertificateReloader(files_of(ca().issue_node_cert(["old"], lifetime_days)), HOST)
    now_s = found.current.expires_at_s - left_days * 86_400
    monkeypatch.setattr("raftkv.transport.tls.reloading.time", SimpleNamespace(time=lambda: now_s))
    with capture_logs() as lines:
        following = asyncio.create_task(found.watch_files())
        await asyncio.sleep(0)
        following.cancel()
    assert [line["event"].partition(",")[0].partition(":")[0] for line in lines] == ([event] if event else [])


@pytest.mark.parametrize("first", ["node", "issuing ca", "root ca"])
@pytest.mark.parametrize("is_issuer_trusted", [True, False])
async def test_the_expiry_is_the_earliest_in_the_chain(
    tmp_path: Path, first: str, is_issuer_trusted: bool
) -> None:
    made: dict[str, Minimal] = {}
    issuer = None
    for name in ("root ca", "issuing ca", "node"):
        issuer = made[name] = Minimal(name, issuer, (-90 * DAY_S, DAY_S if name == first else 90 * DAY_S))
    root, issuing, node = made.values()
    chain, cas = ([node], [root, issuing]) if is_issuer_trusted else ([node, issuing], [root])
    found = CertificateReloader(install(tmp_path, chain, cas), HOST)
    assert found.current.expires_at_s == made[first].expires_at_s
    with capture_logs() as lines:
        await found.reload_if_changed()
    assert [(line["event"], line["certificate"]) for line in lines] == [
        ("The TLS certificate expires soon: replace its files", first)
    ]


def test_only_the_ca_that_signed_it_counts(tmp_path: Path) -> None:
    """While it is being replaced by one with the same name."""
    old = Minimal("ca", None, (-DAY_S, DAY_S))
    new = Minimal("ca", None, (-DAY_S, 9 * DAY_S))
    for signer in (old, new):
        for cas in ([old, new], [new, old]):
            assert (
                load_tls_contexts(install(tmp_path, [Minimal("node", signer)], cas)).expires_at_s
                == signer.expires_at_s
            )


@pytest.mark.parametrize("order", list(permutations(["certificate", "key", "ca"])), ids="-".join)
async def test_files_are_replaced_in_any_order(tmp_path: Path, order: tuple[str, ...]) -> None:
    """Each is empty and half written for a while."""
    old_ca = Minimal("old ca")
    new_ca = Minimal("new ca")
    new = Minimal("node", new_ca, (-DAY_S, 50 * DAY_S))
    files = install(tmp_path, [Minimal("node", old_ca)], [old_ca])
    found = CertificateReloader(files, HOST)
    first = found.current
    for name in order:
        whole = {"certificate": new.pem, "key": new.key, "ca": new_ca.pem}[name]
        for content in (b"", whole[:100], whole):
            assert found.current is first
            getattr(files, name).write_bytes(content)
            await found.reload_if_changed()
            await found.reload_if_changed()
    assert found.current.expires_at_s == new.expires_at_s


@pytest.mark.parametrize(("left_s", "is_used"), [(DAY_S, False), (1, True)])
async def test_a_fresh_certificate_waits_for_clocks_that_are_behind(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, left_s: int, is_used: bool
) -> None:
    """Unless the old one is about to expire."""
    authority = Minimal("ca")
    clock = SimpleNamespace(time=lambda: now_s)
    old = Minimal("node", authority, (-DAY_S, DAY_S))
    new = Minimal("node", authority, (0, 50 * DAY_S))
    found = CertificateReloader(install(tmp_path, [old], [authority]), HOST)
    now_s = new.expires_at_s - 50 * DAY_S + 1
    chain = (found.current.chain_validity[0]._replace(expires_at_s=now_s + left_s),)
    found.current = dataclasses.replace(found.current, chain_validity=chain)
    monkeypatch.setattr("raftkv.transport.tls.reloading.time", clock)
    install(tmp_path, [new], [authority])
    await found.reload_if_changed()
    await found.reload_if_changed()
    assert (found.current.expires_at_s == new.expires_at_s) is is_used
    now_s += 5
    await found.reload_if_changed()
    assert found.current.expires_at_s == new.expires_at_s
