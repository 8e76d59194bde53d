"""Check the exceptions in the stored results of Celery and Taskiq, which have the same format. Pure."""

from typing import Any

from raftq.jobs.serialization.stored_errors import loaded_exceptions


def without_unknown_classes(stored: Any) -> Any:
    """Return a stored exception in which it and its causes name a module only for a loaded exception class.

    Any client that may write a result chooses these names, so the framework must look up no others. For a class
    without a module, it makes a stand-in of that name.
    """
    if not isinstance(stored, dict):
        return stored
    causes = [name for name in ("exc_cause", "exc_context") if name in stored]
    checked = stored | {name: without_unknown_classes(stored[name]) for name in causes}
    module, name = stored.get("exc_module"), stored.get("exc_type")
    loaded = loaded_exceptions([f"{module}.{name}"]).values()
    is_known = any(kind.__module__ == module for kind in loaded)
    return checked if is_known else checked | {"exc_module": None}
