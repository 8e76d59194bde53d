"""The three types of verb.

A verb is a kind of request, such as ``claim``.

- An ``OperationVerb`` has two functions. ``build`` turns the request into one operation, and ``render`` turns the
  operation's outcome into a reply. Both are synchronous, so that a server can submit many requests in one batch. The
  queues and ids in the operation determine its shard. A ``StagedVerb`` is one that needs further steps for some
  requests.
- A ``CompoundVerb`` is similar, but turns the request into several independent operations.
- An ``AsyncVerb`` has a coroutine function, ``run``, and a rule that selects the shards to run in (``shard_rules``).
"""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, TypeAlias

from raftq.wire import documents as wire
from raftq.wire.verbs import SPECS
from raftq_cluster.apis.shard_rules import Forward, Local
from raftq_cluster.core.operations import Operation
from raftq_cluster.core.outcomes import Outcome
from raftq_cluster.service.api import ServiceApi

Result: TypeAlias = tuple[int, wire.Reply]
Call: TypeAlias = Callable[[ServiceApi, str, wire.Document], Awaitable[tuple[int, Any]]]
"""Runs another verb by its name, in the shard that it concerns. A verb that only calls others can be ``LOCAL``."""


@dataclass(frozen=True, slots=True)
class _Verb:
    name: str
    request: type[wire.Document] = field(init=False)
    reply: type[wire.Reply] = field(init=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "request", SPECS[self.name].request)
        object.__setattr__(self, "reply", SPECS[self.name].reply)

    def wait_ms(self, document: Any) -> int:
        """Return how long the request may wait for a task or an event; 0 if it does not wait."""
        return getattr(document, "wait_ms", 0)


@dataclass(frozen=True, slots=True)
class OperationVerb(_Verb):
    """A verb that becomes an operation in the log."""

    build: Callable[[ServiceApi, Any], Operation]
    """Turns the request into an operation. Raises ``Refusal`` with ``invalid`` or ``too_large``."""
    render: Callable[[int, Outcome], wire.Reply]
    """Turns the log index and the outcome into a reply. Raises ``Refusal`` if the outcome is not a success."""
    run_and_wait: Callable[[ServiceApi, Any], Awaitable[Result]] | None = None
    """Runs a request that applies its operation and then waits up to ``wait_ms``, such as a signal.

    It runs on the node that has received the request.
    """

    def is_operation(self, document: Any) -> bool:
        """Return whether a request can be handled with just ``build`` and ``render``.

        If not, as for a dry run, the request must be passed to ``verbs.call``.
        """
        return not (getattr(document, "dry_run", False) or (self.run_and_wait and document.wait_ms))


@dataclass(frozen=True, kw_only=True, slots=True)
class StagedVerb(OperationVerb):
    """An ``OperationVerb`` whose operation is, for some requests, only the first of several steps."""

    has_steps: Callable[[Any], bool]
    run_steps: Callable[[ServiceApi, Any], Awaitable[Result]]
    """Runs such a request, on the node that has received it."""

    def is_operation(self, document: Any) -> bool:
        return not self.has_steps(document)


@dataclass(frozen=True, slots=True)
class CompoundVerb(_Verb):
    """A verb that becomes several operations, which are submitted together and succeed or fail independently."""

    build: Callable[[ServiceApi, Any], list[Operation]]
    render: Callable[[int, Sequence[Outcome]], wire.Reply]


@dataclass(frozen=True, slots=True)
class AsyncVerb(_Verb):
    """A kind of request that a coroutine handles, such as a read, a membership change or a series of other verbs."""

    run: Callable[[ServiceApi, Any], Awaitable[Result]]
    """Returns the log index and the reply, or raises ``Refusal``."""
    shards: Forward | Local


Verb: TypeAlias = OperationVerb | CompoundVerb | AsyncVerb


def is_forwarded(verb: Verb) -> bool:
    """Return whether requests of this verb can be forwarded to another shard.

    An ``AsyncVerb`` needs a ``Forward`` rule. Any other verb qualifies if it supports dry runs, because a dry run is
    forwarded like a read.
    """
    if isinstance(verb, AsyncVerb):
        return isinstance(verb.shards, Forward)
    return "dry_run" in verb.request.__struct_fields__
