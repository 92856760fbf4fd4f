"""Tests that input means what its author meant, or is refused with the cause."""

import io
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click
import pytest
from click.testing import CliRunner

from raftkv.base.timestamps import format_rfc3339
from raftkv.base.tokens import read_tokens
from raftkv.cli import main
from raftkv.cli.text_input import MAX_REQUEST_BYTES, read_text
from raftkv.client.encoding import encode_point_in_time
from raftkv.client.http.endpoints import parse_endpoint
from raftkv.client.http.tls import TlsContextLoader, TlsSettings
from raftkv.config import MAX_BODY_BYTES
from raftkv.database.history.point_in_time import PointInTime
from raftkv.errors import BadRequest
from raftkv.transport.tls.certificates import CertificateError, load_tls_contexts
from tests.support.cli.contexts import ALL_CONTEXTS
from tests.support.typed_times import INVALID_TIMES, TIMES_IN_TOKYO
from tools.harness.certificates import node_files, to_tls_files


def parse_params(name: str, *arguments: str) -> dict[str, Any]:
    context = next(context for context in ALL_CONTEXTS if context.command_path == f"raftkv {name}")
    with context.command.make_context(name, list(arguments), parent=context.parent) as command_context:
        return command_context.params


@pytest.fixture
def tokyo(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    with monkeypatch.context() as patch:
        patch.setenv("TZ", "JST-9")
        time.tzset()
        yield
    time.tzset()


@pytest.mark.usefixtures("tokyo")
@pytest.mark.parametrize(("text", "utc"), TIMES_IN_TOKYO.items())
def test_time_is_read_as_meant(text: str, utc: str) -> None:
    assert format_rfc3339(PointInTime.parse(encode_point_in_time(text)).wall_ms or 0) == utc
    assert format_rfc3339(int(parse_params("cron", "a", "--due", text)["due"].timestamp() * 1000)) == utc


@pytest.mark.mostly_slow
@pytest.mark.parametrize("text", INVALID_TIMES)
def test_unclear_time_is_refused_everywhere(text: str) -> None:
    for name, *arguments in (
        ("rollback", "a", "--to"),
        ("snapshot verify", "s3://b/p", "--to"),
        ("cron", "a", "--due"),
        ("queue put", "q", "v", "--due"),
    ):
        with pytest.raises(click.BadParameter, match="is not a"):
            parse_params(name, *arguments, text)
    with pytest.raises(ValueError, match="not a point in time"):
        encode_point_in_time(text)
    with pytest.raises(BadRequest, match="not a point in time"):
        PointInTime.parse(text)


@pytest.mark.parametrize(
    ("text", "advice"),
    [
        ("0920", "write 09:20, and for a revision, 920"),
        ("092030", "write 09:20:30, and for a revision, 92030"),
        ("09", "write 09:00, and for a revision, 9"),
        ("015", "write 00:15, and for a revision, 15"),
        ("0999", "write a colon, as in 09:20, and for a revision, 999"),
    ],
)
def test_digits_with_leading_zero_are_neither_a_time_nor_a_revision(text: str, advice: str) -> None:
    for name, *arguments in (
        ("rollback", "a", "--to"),
        ("rollback", "a", "--to", "1", "--unchanged-since"),
        ("diff", "a", "--from"),
        ("get", "a", "--at"),
        ("watch", "a", "--from"),
        ("export", "--at"),
    ):
        with pytest.raises(click.BadParameter, match=advice):
            parse_params(name, *arguments, text)
    with pytest.raises(ValueError, match=advice):
        encode_point_in_time(text)
    with pytest.raises(BadRequest, match=advice):
        PointInTime.parse(text)


@pytest.mark.parametrize("text", ["0", "920", "1020", "05m"])
def test_revision_or_age_is_not_taken_for_a_time_without_colon(text: str) -> None:
    assert parse_params("rollback", "a", "--to", text)["to"] == text
    assert PointInTime.parse(text).revision == (None if text == "05m" else int(text))


@pytest.mark.parametrize(
    ("line", "option"),
    [
        ("export: --prefix a/ --prefix=b/", "--prefix"),
        ("delete: --prefix a/ --prefix b/", "--prefix"),
        ("delete: a/ --prefix --prefix b/", "--prefix"),
        ("put: k v --if-revision 1 --if-revision 2", "--if-revision"),
        ("rollback: k --to 1 --to 2", "--to"),
        ("get: k --endpoints 127.0.0.1:1 --endpoints 127.0.0.1:2", "--endpoints"),
        ("queue clear: q --task a --task b", "--task"),
        ("import etcd: 127.0.0.1:1 --follow --no-follow", "--follow or --no-follow"),
        ("serve: --data-dir a --data-dir b", "--data-dir"),
        ("serve: --restore-at 1h --restore-at 2h", "--restore-at"),
    ],
)
def test_option_is_not_replaced_by_its_repetition(line: str, option: str) -> None:
    name, _, arguments = line.partition(": ")
    with pytest.raises(click.UsageError, match=f"Give {option} only once"):
        parse_params(name, *arguments.split())


@pytest.mark.parametrize(
    ("line", "exit_code"),
    [
        ("--config a.toml --config b.toml completion zsh", 2),
        ("--config a.toml completion zsh --config b.toml", 2),
        ("--config a.toml completion zsh --config a.toml", 0),
        ("completion zsh --config b.toml", 0),
    ],
)
def test_config_file_on_command_line_is_not_replaced_by_another(
    line: str, exit_code: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    for name in ("a.toml", "b.toml"):
        Path(name).touch()
    result = CliRunner().invoke(main, line.split(), env={"RAFTKV_CONFIG": "a.toml"})
    assert (result.exit_code, "Give --config only once" in result.stderr) == (exit_code, bool(exit_code))


@pytest.mark.parametrize(
    ("name", "line", "parameter", "value"),
    [
        ("rollback", "k --to 1 --to=1 --yes --yes", "to", "1"),
        ("get", "k --timeout 1s --timeout 2s", "timeout_s", 2),
        ("get", "k --output json --output table", "output", "table"),
        ("serve", "--max-watches 1 --max-watches 2", "max_watches", 2),
        ("exec", "--prefix a --prefix b -- work", "prefixes", ("a", "b")),
        ("lock", "--ttl 1s a -- work --ttl 2s --ttl 3s", "ttl_s", 1),
        ("put", "k v --content-type --ttl --ttl 1s", "content_type", "--ttl"),
    ],
)
def test_harmless_repetition_is_accepted(name: str, line: str, parameter: str, value: object) -> None:
    assert parse_params(name, *line.split())[parameter] == value


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("dry-run = true\ndry_run = false", "'dry-run' and 'dry_run' are the same option"),
        ("[queue.put]\nidempotency_key = 'a'\nidempotency-key = 'b'", "are the same option"),
        ("dry-run =\xa0true", "no-break space"),
    ],
)
def test_unclear_config_file_is_refused_with_the_cause(tmp_path: Path, text: str, reason: str) -> None:
    (file := tmp_path / "raftkv.toml").write_text(text, encoding="utf-8")
    with pytest.raises(click.UsageError, match=reason):
        parse_params("delete", "k", "--config", str(file))


def test_config_table_overrides_other_spelling_at_top_level(tmp_path: Path) -> None:
    (file := tmp_path / "raftkv.toml").write_text(
        "dry-run = false\ndry_run = false\n[delete]\ndry_run = true"
    )
    assert parse_params("delete", "k", "--config", str(file))["dry_run"] is True


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        (["service", "register", "web", "a:80", "--meta", '{"zone": "a", "zone": "b"}'], ""),
        (["verify", "-"], '{"client": 1, "client": 2}'),
    ],
)
def test_repeated_field_is_refused_without_a_node(arguments: list[str], text: str) -> None:
    result = CliRunner().invoke(main, arguments, input=text)
    assert result.exit_code
    assert "occurs twice" in result.stderr


class EndlessInput(io.RawIOBase):
    size_bytes = 0

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        self.size_bytes += len(buffer)
        assert self.size_bytes < 5 * MAX_REQUEST_BYTES
        return len(buffer)


@pytest.mark.parametrize(
    "line", ["put a -", "queue put q -", "txn -", "batch -", "user set ada --password-file -"]
)
def test_oversized_input_is_refused_without_reading_it_whole(line: str) -> None:
    result = CliRunner().invoke(main, line.split(), input=io.BufferedReader(EndlessInput()))
    assert (result.exit_code, "is too large" in result.stderr) == (2, True), result.output


def test_oversized_config_and_token_files_are_refused(tmp_path: Path) -> None:
    file = tmp_path / "large"
    file.write_text("\n" * (2 << 20))
    with pytest.raises(click.UsageError, match="large is too large"):
        parse_params("list", "--config", str(file))
    with pytest.raises(ValueError, match="more than 1"):
        read_tokens(file)


def test_input_at_the_limit_is_read() -> None:
    assert MAX_REQUEST_BYTES == MAX_BODY_BYTES
    assert read_text(io.BytesIO(b"four"), 4) == "four"


@pytest.mark.parametrize(
    "text", ["http://a:1 http://b:1", "a:1 b:1", "a b", "a:1;b:1", "http://a/p http://b/p"]
)
def test_endpoints_without_commas_are_refused(text: str) -> None:
    with pytest.raises(ValueError, match="separate endpoints with commas"):
        parse_endpoint(text)
    assert parse_endpoint(" http://a:1/b c;d ") == "http://a:1/b%20c;d"


def test_list_in_config_file_is_joined_for_cluster_and_refused_for_other_text(tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    file.write_text('[serve]\ncluster = ["n1=a:1", "n2=b:1"]\n')
    assert parse_params("serve", "--config", str(file))["cluster"] == "n1=a:1,n2=b:1"
    file.write_text('[serve]\nid = ["n1"]\n')
    with pytest.raises(click.BadParameter, match="give one string, not a list"):
        parse_params("serve", "--config", str(file))


def test_log_level_may_be_in_capitals() -> None:
    assert parse_params("serve", "--log-level", "INFO")["log_level"] == "info"


@pytest.mark.slow
def test_ca_bundle_without_line_break_between_files_is_named(tmp_path: Path) -> None:
    pem, bundle = node_files().ca.read_text(), tmp_path / "both.pem"
    bundle.write_text(pem.strip() * 2)
    with pytest.raises(BadRequest, match=r"the CA's file isn't valid PEM.* its own line"):
        TlsContextLoader(TlsSettings(str(bundle))).get_context()
    with pytest.raises(CertificateError, match=r"both\.pem isn't valid PEM.* its own line"):
        load_tls_contexts(to_tls_files(node_files()._replace(ca=bundle)))
    bundle.write_text(pem * 2)
    assert TlsContextLoader(TlsSettings(str(bundle))).get_context().get_ca_certs()
