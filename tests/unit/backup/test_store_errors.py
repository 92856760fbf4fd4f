"""Tests for the translation of S3 errors that the test server never sends."""

import pytest

from raftkv.backup.errors import BackupError, DestinationUnavailable
from raftkv.backup.store_errors import explain_error, translate_store_errors

WRONG_REGION = "<Message>The region 'us-east-1' is wrong; expecting 'eu-west-1'</Message>"


@pytest.mark.parametrize(
    ("code", "rest", "wanted"),
    [
        ("AuthorizationHeaderMalformed", WRONG_REGION, "in another region. Set AWS_REGION to eu-west-1"),
        ("PermanentRedirect", "", "Set AWS_REGION to the bucket's region"),
        ("AccessDenied", "", "access is denied"),
        ("ExpiredToken", "", "Renew AWS_SESSION_TOKEN"),
        ("SlowDown", "<Message>Reduce your rate.</Message>", "https://s3.example reports SlowDown: Reduce"),
    ],
)
def test_s3_error_response_is_explained_without_xml(code: str, rest: str, wanted: str) -> None:
    text = f"GET https://s3.example/a - status code: 400:\n<Error><Code>{code}</Code>{rest}</Error>"
    assert wanted in explain_error(text)
    assert "<" not in explain_error(text)


@pytest.mark.parametrize(
    ("text", "is_transient"),
    [
        ("HttpError { kind: Timeout }", True),
        ("status code: 503 <Code>SlowDown</Code>", True),
        ("status code: 403 <Code>AccessDenied</Code>", False),
        ("HttpError { InvalidCertificate(UnknownIssuer) }", False),
    ],
)
def test_timeout_and_throttling_are_transient_but_access_and_tls_errors_are_not(
    text: str, is_transient: bool
) -> None:
    with pytest.raises(BackupError) as raised, translate_store_errors("s3://a/b"):
        raise OSError(text)
    assert isinstance(raised.value, DestinationUnavailable) == is_transient
