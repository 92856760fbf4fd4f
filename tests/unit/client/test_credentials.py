"""What a client authenticates with, and where it comes from."""

from __future__ import annotations

import copy
from base64 import b64encode
from pathlib import Path

import pytest

from raftkv import AsyncClient, BadRequest
from raftkv.client.http.credentials import Credentials

TOKEN = "0123456789abcdef0123"
OTHER = "3210fedcba9876543210"


def sent(credentials: Credentials) -> str | None:
    return credentials.get_headers().get("Authorization")


def test_given_ones_come_before_the_environment(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    file = tmp_path / "token"
    file.write_text(f"{OTHER}\n")
    assert sent(Credentials()) is None
    monkeypatch.setenv("RAFTKV_TOKEN_FILE", str(file))
    assert sent(Credentials()) == f"Bearer {OTHER}"
    monkeypatch.setenv("RAFTKV_TOKEN", TOKEN)
    assert sent(Credentials()) == f"Bearer {TOKEN}"
    assert sent(Credentials("mine\n")) == "Bearer mine", "a file's text ends with a newline"
    assert sent(Credentials("")) is None
    assert sent(Credentials(user="ä", password="b:c")) == f"Basic {b64encode('ä:b:c'.encode()).decode()}"


def test_a_replaced_file_is_read_again(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    file = tmp_path / "token"
    monkeypatch.setenv("RAFTKV_TOKEN_FILE", str(file))
    credentials = Credentials()
    with pytest.raises(BadRequest, match=f"cannot read the token in {file}: No such file"):
        credentials.get_headers()
    file.write_text(TOKEN)
    assert sent(credentials) == f"Bearer {TOKEN}"
    file.unlink()
    assert sent(credentials) == f"Bearer {TOKEN}", "it is being replaced"
    # The size differs, because many kernels give writes within a few milliseconds the same time.
    file.write_text(f"{OTHER}\n")
    assert sent(credentials) == f"Bearer {OTHER}"


@pytest.mark.parametrize("given", [(None, "a", None), (None, None, "b"), (TOKEN, "a", "b")])
def test_they_are_a_token_or_a_user(given: tuple[str | None, str | None, str | None]) -> None:
    with pytest.raises(ValueError, match="give a token, or a user and a password"):
        Credentials(*given)


def test_a_copied_client_has_them_but_does_not_show_them() -> None:
    client = AsyncClient("http://127.0.0.1:1", user="ada", password="secret")
    assert sent(copy.copy(client)._executor.credentials) == sent(client._executor.credentials)
    assert "secret" not in repr(client)


def test_a_scheduled_command_remembers_its_former_token(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    (file := tmp_path / "token").write_text(TOKEN)
    monkeypatch.setenv("RAFTKV_TOKEN_FILE", str(file))
    client = AsyncClient("http://127.0.0.1:1")
    assert sent(client.with_endpoints("a:1")._executor.credentials) == f"Bearer {TOKEN}"
    file.write_text(f"{OTHER}\n")
    tried = [
        each["Authorization"].split()[1]
        for each in client.with_endpoints("a:1")._executor.credentials.iter_fallback_headers()
    ]
    assert tried == [OTHER, TOKEN, OTHER]
