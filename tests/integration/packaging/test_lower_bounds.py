"""The node's extras exclude vulnerable versions of the libraries that parse input before a token is checked."""

import tomllib

import pytest
from packaging.requirements import Requirement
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
    project = tomllib.loads((REPOSITORY / "pyproject.toml").read_text())["project"]
    requirements = map(Requirement, project["optional-dependencies"][extra])
    (allowed,) = [it.specifier for it in requirements if it.name == package]
    assert vulnerable not in allowed
