"""The node's extras exclude the versions of libraries that hang, or are vulnerable before a token is checked."""

import tomllib

import pytest
from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet
from tests.support.processes.node import REPOSITORY


@pytest.mark.parametrize(
    ("extra", "package", "vulnerable"),
    [
        ("server", "aiohttp", "3.14.3"),  # the changelog of 3.14.4 has fixes of the server's parser
        ("grpc", "h2", "4.3.0"),  # it allows hpack 4.1: GHSA-8v8h-hg4w-mvq2
        ("sso", "pyjwt", "2.14.0"),  # the changelog of 2.15 has fixes for malformed tokens
    ],
)
def test_extra_excludes_vulnerable_version(extra: str, package: str, vulnerable: str) -> None:
    assert vulnerable not in allowed_versions(extra, package)


def test_extra_excludes_psycopg_that_hangs_behind_a_tls_proxy() -> None:
    """Its libpq can leave the end of a TLS record of over 8 KiB unread, while the socket does not become readable.

    See https://github.com/ged/ruby-pg/issues/588 and https://github.com/supabase/supavisor/pull/993.
    """
    assert "3.3.4" not in allowed_versions("postgres", "psycopg")


def allowed_versions(extra: str, package: str) -> SpecifierSet:
    project = tomllib.loads((REPOSITORY / "pyproject.toml").read_text())["project"]
    requirements = map(Requirement, project["optional-dependencies"][extra])
    (allowed,) = [it.specifier for it in requirements if it.name == package]
    return allowed
