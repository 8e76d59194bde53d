"""A driver's error keeps its reason, but loses each word that could be part of a password."""

import pytest

from raftq.safe_text.passwords import mask_credentials, without_password, without_secret


@pytest.mark.parametrize(
    ("connection_string", "message", "shown"),
    [
        ("redis://u:s3cret@old:6379/0", "old:6379 is down", "old:6379 is down"),
        ("redis://u:x@S3%63ret/x@old", "s3cret:6379 is down", "*** is down"),
        ("redis://u:s3cret", "bad port 's3cret'", "bad port ***"),
        ("postgresql://h?password=x&s3cret", 'bad option "s3cret"', "bad option ***"),
        ("host=h password=s3cret", "wrong password", "wrong password"),
        ("", "no server", "no server"),
    ],
)
def test_mask_credentials_keeps_the_rest_of_the_message(connection_string, message, shown):
    assert mask_credentials(message, connection_string) == shown


def test_without_password_keeps_the_rest_of_a_dsn() -> None:
    assert without_password("postgresql://u:s3cret@db/app") == "postgresql://u:***@db/app"
    assert without_password("host=db password=s3cret") == "host=db password=***"


def test_without_secret_removes_the_token_of_a_url() -> None:
    assert without_secret("raftq://s3cret@n1:7979") == "raftq://n1:7979"
