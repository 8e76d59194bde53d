"""The fixtures of the client."""

from tests.unit.client.conftest import _long_timeouts

__all__ = ["_long_timeouts"]
