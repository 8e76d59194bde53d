"""Read the signatures and annotations of functions, even if they name types that are not defined yet.

Since Python 3.14, annotations are evaluated lazily, so they can name a class that is defined later. Reading them too
early in the usual way would raise NameError.
"""

import inspect
import sys
from collections.abc import Callable
from typing import Any

if sys.version_info >= (3, 14):
    import annotationlib

    def signature_of(
        function: Callable[..., Any], *, follow_wrapped: bool = True
    ) -> inspect.Signature:
        """Return the signature of a function. Raises TypeError and ValueError like ``inspect.signature``."""
        return inspect.signature(
            function,
            follow_wrapped=follow_wrapped,
            annotation_format=annotationlib.Format.FORWARDREF,
        )

    def annotations_of(function: Callable[..., Any]) -> dict[str, Any]:
        """Return the annotations of a function. Names that are not defined yet become forward references."""
        if not hasattr(function, "__annotate__"):  # such as a partial or a callable object
            return getattr(function, "__annotations__", None) or {}
        return annotationlib.get_annotations(function, format=annotationlib.Format.FORWARDREF)
else:

    def signature_of(
        function: Callable[..., Any], *, follow_wrapped: bool = True
    ) -> inspect.Signature:
        """Return the signature of a function. Raises TypeError and ValueError like ``inspect.signature``."""
        return inspect.signature(function, follow_wrapped=follow_wrapped)

    def annotations_of(function: Callable[..., Any]) -> dict[str, Any]:
        """Return the annotations of a function, or {} if ``__annotations__`` is None, as on an ``AsyncMock``."""
        return getattr(function, "__annotations__", None) or {}
