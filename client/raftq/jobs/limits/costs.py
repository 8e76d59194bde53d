"""The option ``cost=``, and the checks of the amounts that a job estimates or charges. Pure."""

import re
from collections.abc import Callable, Collection, Mapping
from inspect import Signature
from typing import Any, TypeAlias

from raftq.wire.documents import MAX_BUDGETS, MAX_COST, UNIT_PATTERN
from raftq.worker.calls.handlers import refuse_async
from raftq.worker.calls.signatures import signature_of

CostFunction: TypeAlias = Callable[..., Mapping[str, int]]


class Estimator:
    """Calls a function's ``cost=`` with all arguments of a call, however the caller has passed or omitted them.

    Args:
        queue: the function's queue.
        cost: the option.
        signature: the parameters of ``enqueue``.
        units: as for :func:`checked_cost`.

    Raises:
        TypeError: ``cost`` is not a ``def`` that takes these arguments.
    """

    def __init__(
        self, queue: str, cost: CostFunction, signature: Signature, units: Collection[str] | None
    ) -> None:
        names = [
            name
            for name, parameter in signature.parameters.items()
            if parameter.kind not in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
        ]
        example = signature.bind_partial()
        example.arguments.update(dict.fromkeys(names))
        try:
            signature_of(cost).bind(*example.args, **example.kwargs)
        except TypeError as error:
            raise TypeError(
                f"{queue}: cost= is a function that takes the job's arguments ({', '.join(names)}): {error}"
            ) from None
        refuse_async(cost, "cost=")
        self._source = f"cost= of {queue}"
        self._cost = cost
        self._signature = signature
        self._units = units

    def __call__(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> dict[str, int]:
        """Return the estimate of a call. Raise the errors of ``cost=``, and those of :func:`checked_cost`."""
        call = self._signature.bind(*args, **kwargs)
        call.apply_defaults()
        return checked_cost(self._cost(*call.args, **call.kwargs), self._units, self._source)


def is_unit(name: object) -> bool:
    """Return whether a budget can have this unit."""
    return isinstance(name, str) and re.match(UNIT_PATTERN, name) is not None


def checked_cost(cost: object, units: Collection[str] | None, source: str) -> dict[str, int]:
    """Return a copy of the cost that ``source`` has given. ``units`` are the allowed ones, or None if they are unknown.

    Raises:
        TypeError: the cost is not a mapping of these units to integers.
        ValueError: an amount is out of range.
    """
    if not (isinstance(cost, Mapping) and len(cost) <= MAX_BUDGETS and all(map(is_unit, cost))):
        raise TypeError(
            f'{source} must give amounts of up to {MAX_BUDGETS} units, such as {{"tokens": 1200}}, not {cost!r}'
        )
    for unit, amount in cost.items():
        if units is not None and unit not in units:
            raise TypeError(
                f"{source} gives {unit}, but the budgets of the job's limit count {', '.join(units) or 'nothing'}"
            )
        if type(amount) is not int:
            raise TypeError(f"{source} must give {unit} as an integer, not {amount!r}")
        if not 0 <= amount <= MAX_COST:
            raise ValueError(f"{source} must give 0 to {MAX_COST:,} {unit}, not {amount:,}")
    return dict(cost)
