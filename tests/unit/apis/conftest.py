"""The fixtures of the service."""

from tests.unit.service.conftest import node

__all__ = ["node"]
