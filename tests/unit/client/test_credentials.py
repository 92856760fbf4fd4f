"""Tests for client credentials: arguments, environment variables and token files."""

import copy
from base64 import b64encode
from pathlib import Path

import pytest

from raftkv import AsyncClient, BadRequest
from raftkv.client.http.credentials import Credentials

TOKEN = "0123456789abcdef0123"
OTHER_TOKEN = "3210fedcba9876543210"


def get_auth_header(credentials: Credentials) -> str | None:
    return credentials.get_headers().get("Authorization")


def test_arguments_override_token_variable_which_overrides_token_file(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    file = tmp_path / "token"
    file.write_text(f"{OTHER_TOKEN}\n")
    assert get_auth_header(Credentials()) is None
    monkeypatch.setenv("RAFTKV_TOKEN_FILE", str(file))
    assert get_auth_header(Credentials()) == f"Bearer {OTHER_TOKEN}"
    monkeypatch.setenv("RAFTKV_TOKEN", TOKEN)
    assert get_auth_header(Credentials()) == f"Bearer {TOKEN}"
    assert get_auth_header(Credentials("mine\n")) == "Bearer mine", "a file's text ends with a newline"
    assert get_auth_header(Credentials("")) is None
    assert (
        get_auth_header(Credentials(user="ä", password="b:c"))
        == f"Basic {b64encode('ä:b:c'.encode()).decode()}"
    )


def test_token_file_is_reloaded_after_replacement(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    file = tmp_path / "token"
    monkeypatch.setenv("RAFTKV_TOKEN_FILE", str(file))
    credentials = Credentials()
    with pytest.raises(BadRequest, match=f"cannot read the token in {file}: No such file"):
        credentials.get_headers()
    file.write_text(TOKEN)
    assert get_auth_header(credentials) == f"Bearer {TOKEN}"
    file.unlink()
    assert get_auth_header(credentials) == f"Bearer {TOKEN}", "it is being replaced"
    # Change the size too, because many kernels give the same mtime to writes a few milliseconds apart.
    file.write_text(f"{OTHER_TOKEN}\n")
    assert get_auth_header(credentials) == f"Bearer {OTHER_TOKEN}"


@pytest.mark.parametrize("given", [(None, "a", None), (None, None, "b"), (TOKEN, "a", "b")])
def test_incomplete_or_conflicting_credentials_raise_value_error(
    given: tuple[str | None, str | None, str | None],
) -> None:
    with pytest.raises(ValueError, match="give a token, or a user and a password"):
        Credentials(*given)


def test_client_copy_keeps_credentials_and_repr_hides_password() -> None:
    client = AsyncClient("http://127.0.0.1:1", user="ada", password="secret")
    assert get_auth_header(copy.copy(client)._executor.credentials) == get_auth_header(
        client._executor.credentials
    )
    assert "secret" not in repr(client)


def test_client_copy_for_other_endpoints_keeps_old_token_as_fallback_after_token_rotation(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """Scheduled commands derive their clients with ``with_endpoints``."""
    (file := tmp_path / "token").write_text(TOKEN)
    monkeypatch.setenv("RAFTKV_TOKEN_FILE", str(file))
    client = AsyncClient("http://127.0.0.1:1")
    assert get_auth_header(client.with_endpoints("a:1")._executor.credentials) == f"Bearer {TOKEN}"
    file.write_text(f"{OTHER_TOKEN}\n")
    tried = [
        headers["Authorization"].split()[1]
        for headers in client.with_endpoints("a:1")._executor.credentials.iter_fallback_headers()
    ]
    assert tried == [OTHER_TOKEN, TOKEN, OTHER_TOKEN]
