"""Check the exceptions in Celery's stored results. Pure."""

from typing import Any

from raftq.jobs.serialization.stored_errors import loaded_exceptions


def without_unknown_classes(stored: dict[str, Any]) -> dict[str, Any]:
    """Return a stored exception that names a module only for a loaded exception class.

    Any client that may write a result chooses these names, so Celery must look up no others. For a class
    without a module, it makes a stand-in of that name.
    """
    module, name = stored.get("exc_module"), stored.get("exc_type")
    loaded = loaded_exceptions([f"{module}.{name}"]).values()
    is_known = any(kind.__module__ == module for kind in loaded)
    return stored if is_known else stored | {"exc_module": None}
