"""Tests for ``EndpointPool``: parsing, discovered endpoints and failure summaries."""

from typing import Any

import pytest

from raftkv.client.http.endpoints import EndpointPool
from raftkv.client.http.transport import CertificateRejected, RequestNotSent


def test_endpoint_strings_and_lists_are_normalized_to_urls() -> None:
    configured = EndpointPool("http://a:1/, b:2,").configured
    assert configured == EndpointPool(["http://a:1", "b:2"]).configured == ("http://a:1", "http://b:2")
    assert EndpointPool("a/my kv/,https://b/x/%20").configured == ("http://a/my%20kv", "https://b/x/%20")


@pytest.mark.parametrize(
    ("given", "error", "message"),
    [
        (8001, TypeError, "strings such as 'http://127.0.0.1:8001', got 8001"),
        ("", ValueError, "at least one endpoint"),
        ("http://a:1/v1/", ValueError, "leave out /v1"),
        ("http://a:1/kv?x", ValueError, "is not an endpoint"),
        ("http://", ValueError, "is not an endpoint"),
        ("ftp://a", ValueError, "'ftp://a' is not an endpoint"),
        ("a..b:1", ValueError, "'a..b:1' is not an endpoint: 'a..b' is not a valid host name"),
        ("a:1,b c:1", ValueError, "'b c' is not a valid host name"),
        ("a\\b:1", ValueError, "is not a valid host name"),
        (f"{'a' * 64}:1", ValueError, "is not a valid host name"),
    ],
)
def test_invalid_endpoints_are_rejected_with_reason(given: Any, error: type[Exception], message: str) -> None:
    with pytest.raises(error, match=message):
        EndpointPool(given)


def test_failure_summary_groups_endpoints_by_reason() -> None:
    endpoints = EndpointPool("http://a:1,http://b:1,http://c:1")
    for endpoint, reason in (("http://a:1", "refused"), ("http://b:1", "hangs"), ("http://c:1", "refused")):
        endpoints.record_failure(endpoint, RequestNotSent(reason))
    assert (
        "no node responded: http://a:1, http://c:1 (refused); http://b:1 (hangs). "
        in endpoints.failure_summary
    )


def test_https_pool_ignores_discovered_http_endpoints() -> None:
    """They would receive the client's credentials in plaintext."""
    members = ("http://b:1", "https://c:1")
    for configured, discovered in (("https://a:1", ("https://c:1",)), ("http://a:1", members)):
        endpoints = EndpointPool(configured)
        endpoints.set_discovered_endpoints(members)
        assert endpoints.all == (configured, *discovered)


def test_failure_summary_lists_rejected_certificate_first() -> None:
    endpoints = EndpointPool("https://a:1,https://b:1")
    endpoints.record_failure("https://a:1", RequestNotSent("refused"))
    endpoints.record_failure("https://b:1", CertificateRejected("bad certificate"))
    assert endpoints.failure_summary == "https://b:1: bad certificate. No response from https://a:1 (refused)"
