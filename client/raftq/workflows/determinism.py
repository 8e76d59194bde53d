"""Warn if a workflow function makes calls whose results differ at each replay.

The check reads the source of the workflow function (the *body*). It also reads the functions that the body calls
directly, if they are in the same module. Passing a function to ``flow.step`` is not a direct call, so such a function
may read the clock. Calls on objects, such as a database query, cannot be recognized.
"""

import ast
import inspect
import textwrap
import warnings
from collections.abc import Iterator
from tokenize import TokenError
from types import FunctionType, ModuleType
from typing import Any, Final

_CLOCK: Final = "flow.now()"
# Maps each nondeterministic function to the replacement that the warning suggests. "*" matches all functions of a
# module.
_REPLACEMENTS: Final = {
    **dict.fromkeys(["time.time", "time.time_ns", "time.monotonic", "time.perf_counter"], _CLOCK),
    **dict.fromkeys(["datetime.now", "datetime.utcnow", "datetime.today", "date.today"], _CLOCK),
    "django.utils.timezone.now": _CLOCK,
    "time.sleep": "flow.sleep(…)",
    "uuid.uuid1": "flow.uuid()",
    "uuid.uuid4": "flow.uuid()",
    "uuid.uuid7": "flow.uuid()",
    "random.*": "flow.random",
    "secrets.*": "a step",
    "posix.urandom": "a step",
}


class NondeterminismWarning(UserWarning):
    """The body of a workflow reads the clock or random numbers directly, so a replay may take another path."""


def warn_about_nondeterminism(body: Any) -> None:
    """Issue a ``NondeterminismWarning`` wherever a workflow calls a function listed in ``_REPLACEMENTS``.

    The argument is the workflow function. Nothing happens if its source code is unavailable.
    """
    functions = [inspect.unwrap(body)]
    for function in functions:
        for line, callee in _calls_of(function):
            name = _name_of(callee)
            instead = _REPLACEMENTS.get(name) or _REPLACEMENTS.get(f"{name.rpartition('.')[0]}.*")
            if instead:
                warnings.warn_explicit(
                    f"the workflow {body.__name__} calls {name}() outside a step, and so again at each replay:"
                    f" use {instead}",
                    NondeterminismWarning,
                    function.__code__.co_filename,
                    line,
                )
            elif isinstance(callee, FunctionType) and callee.__module__ == function.__module__:
                functions += [] if callee in functions else [callee]


def _calls_of(function: Any) -> Iterator[tuple[int, Any]]:
    """Yield the line number and the called object for each call in a function's source.

    Only global names, closure variables and their attributes can be resolved, so other calls are skipped.
    """
    try:
        lines, first_line = inspect.getsourcelines(function)
        definition: Any = ast.parse(textwrap.dedent("".join(lines))).body[0]
        captured = inspect.getclosurevars(function).nonlocals
    except (OSError, TypeError, SyntaxError, ValueError, IndexError, TokenError):
        # Skip the check if the source is unavailable: there is no source file, or a deploy has replaced it.
        return
    code = function.__code__
    local = {*code.co_varnames, *code.co_cellvars}
    names = {k: v for k, v in {**function.__globals__, **captured}.items() if k not in local}
    nodes = list(getattr(definition, "body", ()))
    for node in nodes:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda):
            continue  # a nested function may be a step, which need not be deterministic
        nodes += ast.iter_child_nodes(node)
        if isinstance(node, ast.Call) and (callee := _resolve(node.func, names)) is not None:
            yield first_line + node.lineno - 1, callee


def _resolve(node: ast.expr, names: dict[str, Any]) -> Any:
    if isinstance(node, ast.Name):
        return names.get(node.id)
    if isinstance(node, ast.Attribute):
        owner = _resolve(node.value, names)
        if isinstance(owner, ModuleType | type):
            return getattr(owner, node.attr, None)
    return None


def _name_of(callee: Any) -> str:
    """Return a name such as ``time.time`` or ``datetime.now``; "" for what is not a function."""
    if not inspect.isroutine(callee):
        return ""
    owner = getattr(callee, "__self__", None)
    if isinstance(owner, type):
        return f"{owner.__name__}.{callee.__name__}"
    # For a bound method, use the module that defines the object's class. This is needed for functions such as
    # ``random.random``, which are really methods of a hidden ``Random`` object.
    is_method = owner is not None and not isinstance(owner, ModuleType)
    return f"{type(owner).__module__ if is_method else callee.__module__}.{callee.__name__}"
