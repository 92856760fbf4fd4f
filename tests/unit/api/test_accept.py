"""Tests for content negotiation with ``Accept``, and for each representation's ETag and cache headers."""

import pytest

from raftkv.api.http.accept import (
    MediaRange,
    get_preferred_media_types,
    negotiate_media_type,
    parse_media_ranges,
)
from tests.support.api.client import Connection, Headers

RAW = {
    "curl, requests, aiohttp": "*/*",
    "axios": "application/json, text/plain, */*",
    "jQuery": "application/json, text/javascript, */*; q=0.01",
    "Java's HttpURLConnection": "text/html, image/gif, image/jpeg, *; q=.2, */*; q=.2",
    "Spring's RestTemplate": "text/plain, application/json, application/*+json, */*",
    "Firefox": "text/html,application/xhtml+xml,application/xml;q=0.9,image/webp,*/*;q=0.8",
    "nothing": "",
    "less than text": "text/plain, application/json;q=0.5",
    "not JSON": "application/json;q=0, */*",
    "only not JSON": "application/json;q=0",
    "any application": "application/*",
    "JSON of another kind": "application/vnd.api+json",
    "a list in quotes": 'text/plain;x="a, application/json;q=1", application/json;q=0.9',
}
ENVELOPE = {
    "JSON": "application/json",
    "with parameters": "Application/JSON; charset=utf-8",
    "more than others": "application/json, text/plain;q=0.9, */*;q=0.8",
    "later, but more": "text/plain;q=0.2,\tapplication/json ; q=0.3",
    "little": "application/json;q=0.001",
    "generated clients": "application/json, application/problem+json",
    "a q-value that is none": "application/json;q=high",
}


@pytest.mark.parametrize("accept", RAW.values(), ids=RAW)
def test_get_returns_raw_value_when_json_is_not_preferred(client: Connection, accept: str) -> None:
    client.request("PUT", "/v1/kv/a", [("Content-Type", "text/plain")], b"blue")
    for _ in range(2):  # the second request hits the header cache
        reply = client.request("GET", "/v1/kv/a", [("Accept", accept)])
        assert (reply.body, reply.headers["content-type"]) == (b"blue", "text/plain")


@pytest.mark.parametrize("accept", ENVELOPE.values(), ids=ENVELOPE)
def test_get_returns_json_envelope_when_json_is_preferred(client: Connection, accept: str) -> None:
    client.request("PUT", "/v1/kv/a", body=b"blue")
    for _ in range(2):
        assert client.request("GET", "/v1/kv/a", [("Accept", accept)]).json["value"] == "blue"


def test_untyped_text_value_is_served_as_text_plain_only_to_browsers(client: Connection) -> None:
    """A browser would download ``application/octet-stream`` instead of displaying it."""
    client.request("PUT", "/v1/kv/text", body="żółw".encode())
    client.request("PUT", "/v1/kv/bytes", body=b"\xff")
    client.request("PUT", "/v1/kv/zeros", body=b"\0")
    browser = [("Accept", RAW["Firefox"])]
    octets = "application/octet-stream"
    for _ in range(2):
        reply = client.request("GET", "/v1/kv/text", browser)
        assert (reply.headers["content-type"], reply.body) == ("text/plain; charset=utf-8", "żółw".encode())
        assert client.request("GET", "/v1/kv/text").headers["content-type"] == octets
        for key in ("bytes", "zeros"):
            assert client.request("GET", f"/v1/kv/{key}", browser).headers["content-type"] == octets


def test_multiple_accept_headers_are_combined_into_single_list(client: Connection) -> None:
    client.request("PUT", "/v1/kv/a", body=b"blue")
    lines: Headers = [("Accept", "*/*;q=0.1"), ("Accept", "application/json")]
    assert client.request("GET", "/v1/kv/a", lines).json["value"] == "blue"
    lines = [("Accept", "application/json"), ("Accept", "text/plain")]
    assert client.request("GET", "/v1/kv/a", lines).body == b"blue"


REPRESENTATIONS = [
    [],
    [("Accept", "application/json")],
    [("Accept", "application/msgpack")],
    [("Accept", "text/html")],
]


def test_each_representation_has_distinct_etag_usable_in_write_conditions(client: Connection) -> None:
    """A browser revalidates with the ETag of whichever representation it has cached, and reuses it on 304."""
    client.request("PUT", "/v1/kv/a", body=b"blue")
    tags = [client.request("GET", "/v1/kv/a", accept).headers["etag"] for accept in REPRESENTATIONS]
    assert len(set(tags)) == len(REPRESENTATIONS)
    for accept, matching_tag in zip(REPRESENTATIONS, tags, strict=True):
        for tag in tags:
            reply = client.request("GET", "/v1/kv/a", [*accept, ("If-None-Match", tag)])
            assert reply.status == (304 if tag == matching_tag else 200)
    for tag in tags:  # writes compare only the revision, which every ETag contains
        assert client.request("PUT", "/v1/kv/a", [("If-None-Match", tag)], b"red").status == 412
    assert client.request("PUT", "/v1/kv/a", [("If-Match", tags[1])], b"red").status == 200
    assert client.request("PUT", "/v1/kv/a", [("If-Match", tags[1])], b"red").status == 412


@pytest.mark.mostly_slow
@pytest.mark.parametrize("changed", ['W/"{}"', '"{}-gzip"', '"{}--gzip"', '"{}-br"', 'W/"{}-zstd"'])
def test_etag_rewritten_by_compressing_proxy_still_matches(client: Connection, changed: str) -> None:
    client.request("PUT", "/v1/kv/a", body=b"blue")
    for original_accept in REPRESENTATIONS:
        tag = changed.format(client.request("GET", "/v1/kv/a", original_accept).headers["etag"].strip('"'))
        for accept in REPRESENTATIONS:
            reply = client.request("GET", "/v1/kv/a", [*accept, ("If-None-Match", tag)])
            assert reply.status == (304 if accept == original_accept else 200)
        assert client.request("PUT", "/v1/kv/a", [("If-Match", tag)], b"red").status == 200
        assert client.request("PUT", "/v1/kv/a", [("If-Match", tag)], b"red").status == 412


def test_key_response_sets_vary_accept_and_cache_control_no_cache(client: Connection) -> None:
    """Proxies may cache responses too, and must distinguish the representations."""
    client.request("PUT", "/v1/kv/a", body=b"blue")
    for headers in ([], [("Accept", "application/json")], [("If-None-Match", '"1"')]):
        reply = client.request("GET", "/v1/kv/a", headers)
        assert "Accept" in reply.headers["vary"]
        assert reply.headers["cache-control"] == "no-cache", "a proxy would give an old value without asking"


@pytest.mark.parametrize("target", ["/v1/kv/missing", "/v1/leases/9", "/v1/kv?limit=x", "/unknown"])
def test_error_response_sets_cache_control_no_cache(client: Connection, target: str) -> None:
    for method in ("GET", "HEAD", "PATCH"):
        reply = client.request(method, target)
        assert reply.status >= 400
        assert reply.headers["cache-control"] == "no-cache"


JSON = "application/json"
MSGPACK = "application/msgpack"


@pytest.mark.parametrize(
    ("accept", "sent", "answered"),
    [
        ("*/*", JSON, JSON),
        ("*/*", MSGPACK, MSGPACK),
        ("application/json, text/plain, */*", MSGPACK, JSON),
        (MSGPACK, JSON, MSGPACK),
        ("application/msgpack, */*", JSON, MSGPACK),
        ("application/json, application/msgpack;q=0.5", MSGPACK, JSON),
        ("application/json;q=0.5, application/msgpack", JSON, MSGPACK),
        ("application/msgpack;q=0, */*", MSGPACK, JSON),
        ("text/html", JSON, JSON),
    ],
)
def test_txn_response_format_follows_accept_and_defaults_to_request_format(
    client: Connection, accept: str, sent: str, answered: str
) -> None:
    body = b'{"then": []}' if sent == JSON else b"\x81\xa4then\x90"
    reply = client.request("POST", "/v1/txn", [("Accept", accept), ("Content-Type", sent)], body)
    assert (reply.status, reply.headers["content-type"]) == (200, answered)


@pytest.mark.parametrize(
    ("accept", "kind"),
    [
        ("*/*", "text/event-stream; charset=utf-8"),
        ("text/event-stream", "text/event-stream; charset=utf-8"),
        ("application/x-ndjson", "application/x-ndjson"),
        ("application/x-ndjson;q=0.1, text/event-stream", "text/event-stream; charset=utf-8"),
        ("application/x-ndjson;q=0", "text/event-stream; charset=utf-8"),
    ],
)
def test_watch_uses_server_sent_events_unless_ndjson_is_preferred(
    client: Connection, accept: str, kind: str
) -> None:
    reply = client.request("HEAD", "/v1/watch?key=a", [("Accept", accept)])
    assert (reply.status, reply.headers["content-type"]) == (200, kind)


def test_media_ranges_are_parsed_leniently_and_ranked_by_q_value() -> None:
    assert parse_media_ranges("a/b;x=1;Q = .5 , , */*;q=1.;y, c/*;q=7") == (
        MediaRange("a/b", 0.5),
        MediaRange("*/*", 1.0),
        MediaRange("c/*", 1.0),
    )
    assert get_preferred_media_types("a/b;q=0.2, c/d;q=0.2, e/f;q=0.1") == ("a/b", "c/d")
    assert negotiate_media_type(("a/b", "c/d"), "c/*, */*") == "c/d"
    assert negotiate_media_type(("a/b", "c/d"), "c/d;q=0.1, */*;q=0.2") == "a/b"
