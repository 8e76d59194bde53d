"""Make the progress value of a job or workflow read-only.

Progress is checked and stored only when it is assigned, so a change in place would be silently lost.
"""

from typing import Any, NoReturn


def _refuse(*_args: object, **_kwargs: object) -> NoReturn:
    raise TypeError(
        'progress cannot be changed in place: assign a new value, as in progress |= {"done": 1}'
    )


class _Dict(dict[str, Any]):
    __setitem__ = __delitem__ = clear = pop = popitem = setdefault = update = _refuse
    __ior__: Any = dict.__or__

    def __reduce__(self) -> tuple[Any, ...]:
        return dict, (dict(self),)


class _List(list[Any]):
    __setitem__ = __delitem__ = append = clear = extend = insert = pop = remove = reverse = sort = (
        _refuse
    )
    __iadd__: Any = list.__add__
    __imul__: Any = list.__mul__

    def __reduce__(self) -> tuple[Any, ...]:
        return list, (list(self),)


def read_only(value: Any) -> Any:
    """Return a read-only copy of a JSON value. Changing the copy's dicts or lists in place raises ``TypeError``.

    A deep copy of the returned value has ordinary, mutable dicts and lists again.
    """
    if isinstance(value, dict):
        return _Dict({name: read_only(item) for name, item in value.items()})
    return _List(map(read_only, value)) if isinstance(value, list) else value
