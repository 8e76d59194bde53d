"""Celery's result backend on raftq: stores results, groups and chords as docs that expire."""

import logging
import math
import time
import weakref
from collections.abc import Callable, Coroutine, Iterable, Iterator
from functools import partial
from importlib import import_module
from itertools import count, islice
from typing import Any, Final, TypeVar

from celery import maybe_signature, states
from celery.backends.base import KeyValueStoreBackend
from celery.exceptions import ChordError, ImproperlyConfigured
from celery.exceptions import TimeoutError as CeleryTimeoutError
from celery.result import AsyncResult, GroupResult, result_from_tuple
from kombu.exceptions import OperationalError
from kombu.utils.compat import detect_environment
from kombu.utils.encoding import bytes_to_str
from kombu.utils.functional import LRUCache

from raftq.adapters.celery.chords import Chords
from raftq.adapters.celery.expiring_docs import CLAIMANT, ExpiringDocs
from raftq.adapters.celery.layout import TIMEOUT_S, parse_location, shared_client, warn_ignored
from raftq.adapters.celery.names import doc_id
from raftq.adapters.celery.stored_exceptions import without_unknown_classes
from raftq.client.async_client import AsyncClient
from raftq.client.sync_client import bridge_of
from raftq.errors import OutcomeUnknown, TooLarge
from raftq.model.docs import Doc
from raftq.safe_text.passwords import without_secret
from raftq.wire.docs import MAX_AWAITED_DOCS, NO_VERSION
from raftq.worker.outages import retry_until_resolved

R = TypeVar("R")

# The longest lease. It limits a result's lifetime, because ExpiringDocs makes a doc expire with its lease.
MAX_EXPIRES_S: Final = 7 * 24 * 3_600
WAIT_S: Final = 1.0  # of one request; then ``on_interval`` is called, as with Redis
BACKGROUND_WAIT_S: Final = 0.25  # of one request for ``then``, after which new results join it
RESEND_S: Final = 0.5  # the backoff for a chord's body
MAX_FOLLOWED: Final = 1_000  # tasks for which ``on_message`` resumes in a later ``get``
MAX_KEPT_BYTES: Final = 16 * 1_024  # of a replaced state
# Fields that can be large. A replaced state is kept without them, and gets those of the latest one.
_OF_ALL_STATES: Final = ("args", "kwargs", "children")

_log = logging.getLogger("raftq.adapters")


class ResultBackend(KeyValueStoreBackend):
    """The backend that Celery creates for ``result_backend = "raftq://…"``."""

    key_t = bytes_to_str
    is_async = True  # otherwise a group never calls the callbacks of ``then``
    supports_autoexpire = True
    supports_native_join = True
    supports_result_compression = True

    def __init__(self, app: Any, url: str | None = None, **kwargs: Any) -> None:
        super().__init__(app, url=url, **kwargs)
        location = parse_location(url or "raftq://")
        options = self.app.conf.result_backend_transport_options
        warn_ignored("result backend option", options, ("timeout", "global_keyprefix"))
        timeout = options.get("timeout", TIMEOUT_S)
        self._client = shared_client(location.nodes, CLAIMANT, timeout=timeout)
        self._docs = ExpiringDocs(location.results, _lifetime_ms("result_expires", self.expires))
        chord_expires = getattr(self, "chord_expires", self.expires)  # new in Celery 5.7
        lifetime_ms = _lifetime_ms("result_chord_expires", chord_expires)
        self._chords = Chords(location.results, lifetime_ms, self.group_keyprefix)
        self._reported = LRUCache(
            MAX_FOLLOWED
        )  # by doc id, the last version that ``on_message`` got
        # For ``then``: references to results by their identity, the newest of these, and the greenlet that waits.
        self._awaited: dict[int, Callable[[], Any]] = {}
        self._just_added = 0
        self._drainer: object = None

    def __reduce__(self, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None) -> Any:
        own_kwargs = {"url": self.url, "expires": self.expires}
        return super().__reduce__(args, {**(kwargs or {}), **own_kwargs})

    def as_uri(self, include_password: bool = False) -> str:
        """Return the URL, by default without its token."""
        url = self.url or "raftq://"
        return url if include_password else without_secret(url)

    def exception_to_python(self, exc: Any) -> Any:
        """Rebuild a stored exception. Celery makes a stand-in class for one that is not loaded."""
        if exc and not isinstance(exc, BaseException):
            exc = without_unknown_classes(dict(exc))
        return super().exception_to_python(exc)

    # --- keys and values ------------------------------------------------------------------------

    def get(self, key: str) -> Any:
        """Return the value of a key, or None if it is missing."""
        return self.mget([key])[0]

    def mget(self, keys: Iterable[str]) -> list[Any]:
        """Return the values of several keys, with None for each missing key."""
        ids = [doc_id(key) for key in keys]
        values = bridge_of(self._client).call(lambda client: self._docs.read(client, ids))
        return [values.get(id_) for id_ in ids]

    def set(self, key: str, value: str | bytes) -> None:
        """Write a value."""
        self._run(lambda client: self._docs.write(client, doc_id(key), lambda _old: value))

    def delete(self, key: str) -> None:
        """Delete a value."""
        self._run(lambda client: self._docs.delete(client, doc_id(key)))

    def _store_result(
        self,
        task_id: str,
        result: Any,
        state: str,
        traceback: Any = None,
        request: Any = None,
        **_kwargs: Any,
    ) -> Any:
        """Store a result, retrying until a node responds. A successful result is never overwritten."""
        meta = self._get_result_meta(
            result=result, state=state, traceback=traceback, request=request
        )
        meta["task_id"] = bytes_to_str(task_id)
        try:
            self._write_result(meta)
        except TooLarge:
            # Try again without the arguments that the setting result_extended adds. A failure also loses its subtasks,
            # or it could not report that they are too many. A success without them would mislead ``collect``.
            omitted: dict[str, Any] = {"args": None, "kwargs": None} if "args" in meta else {}
            if state in states.EXCEPTION_STATES and meta.get("children"):
                omitted["children"] = []
            if not omitted:
                raise
            self._write_result(meta | omitted)
        return result

    def _write_result(self, meta: dict[str, Any]) -> None:
        value = self.encode(meta)

        def change(old: Any) -> Any:
            is_final = old is not None and self.decode(old)["status"] == states.SUCCESS
            return None if is_final or old == value else value  # None writes nothing

        id_ = doc_id(self.get_key_for_task(meta["task_id"]))
        write = partial(self._docs.write, id_=id_, change=change, to_keep=self._to_keep)
        bridge_of(self._client).call(partial(_with_retries, write))

    def _to_keep(self, replaced: Any) -> Any:
        """Return what ``on_message`` needs of a state that is replaced, or None if that is large."""
        meta = self.decode(replaced)
        kept = self.encode({name: meta[name] for name in meta if name not in _OF_ALL_STATES})
        return kept if len(kept) <= MAX_KEPT_BYTES else None

    # --- waiting --------------------------------------------------------------------------------

    def wait_for_pending(
        self, result: Any, *, callback: Any = None, propagate: bool = True, **options: Any
    ) -> Any:
        """Wait for a task, and return its result or raise its error. ``options`` are those of :meth:`get_many`."""
        if self._just_added == id(result):  # by ``get``, and not by ``then``
            self.remove_pending_result(result)
        self._ensure_not_eager()
        ((_, meta),) = self.get_many([result.id], **options)
        if options.get("on_interval") and meta["status"] in states.PROPAGATE_STATES:
            options["on_interval"]()  # raises the error of a parent task, if that caused this one
        result._maybe_set_cache(meta)  # as Celery's own backends do
        return result.maybe_throw(propagate=propagate, callback=callback)

    def get_many(
        self,
        task_ids: Iterable[str],
        timeout: float | None = None,
        interval: float | None = None,
        *,
        on_message: Callable[[Any], Any] | None = None,
        on_interval: Callable[[], Any] | None = None,
        **options: Any,
    ) -> Iterator[tuple[str, Any]]:
        """Wait on a node for results, and yield them as they become ready. ``on_message`` gets each state.

        Raises:
            CeleryTimeoutError: a result was not ready within ``timeout``.
        """
        del interval
        tasks = {doc_id(self.get_key_for_task(id_)): id_ for id_ in task_ids}
        pending = dict.fromkeys(tasks, NO_VERSION)
        deadline = math.inf if timeout is None else time.monotonic() + timeout
        for _ in islice(count(), options.get("max_iterations") or None):
            for doc in self._changes(pending, min(deadline, time.monotonic() + WAIT_S)):
                pending[doc.id], meta = doc.version, self.decode_result(doc.value)
                is_ready = meta["status"] in options.get("READY_STATES", states.READY_STATES)
                if on_message:
                    self._report(doc, on_message, is_ready=is_ready)
                if is_ready:
                    del pending[doc.id]
                    yield tasks[doc.id], meta
            if not pending:
                return
            if on_interval:
                on_interval()
            if time.monotonic() >= deadline:
                raise CeleryTimeoutError("The operation timed out.")

    def _changes(self, versions: dict[str, int], until_s: float) -> Iterator[Doc]:
        """Yield the docs that differ from ``versions``, which the caller updates, until that time or until it is empty.

        A request can wait only for the first docs, whose tasks tend to end first. The others are read once.
        """
        items = list(versions.items())
        for at in range(MAX_AWAITED_DOCS, len(items), MAX_AWAITED_DOCS):
            yield from self._changed(dict(items[at : at + MAX_AWAITED_DOCS]), 0)
        while versions:
            wait_s = max(0, until_s - time.monotonic())
            yield from self._changed(dict(islice(versions.items(), MAX_AWAITED_DOCS)), wait_s)
            if time.monotonic() >= until_s:
                return

    def _changed(self, versions: dict[str, int], wait_s: float) -> list[Doc]:
        return bridge_of(self._client).call(
            lambda client: self._docs.changed(client, versions, wait_s)
        )

    def _report(self, doc: Doc, on_message: Callable[[Any], Any], *, is_ready: bool) -> None:
        after, self._reported[doc.id] = self._reported.get(doc.id, NO_VERSION), doc.version
        if is_ready or after != doc.version:
            missed = bridge_of(self._client).call(
                lambda client: self._docs.replaced(client, doc, after)
            )
            latest = self.decode_result(doc.value)
            shared = {name: latest[name] for name in _OF_ALL_STATES if name in latest}
            for value in missed:
                on_message(shared | self.decode_result(value))
            on_message(latest)

    def add_pending_result(self, result: Any, weak: bool = False) -> Any:
        """Under gevent or eventlet, wait for a result in the background, which calls the callbacks of ``then``."""
        library = detect_environment()
        # Celery has no public check for a cached result that does not make a request.
        if library != "default" and not (result.ignored or result._cache):  # noqa: SLF001
            self._just_added = 0 if id(result) in self._awaited else id(result)
            self._awaited[id(result)] = weakref.ref(result) if weak else lambda: result
            if self._drainer is None:
                self._drainer = import_module(library).spawn(self._drain)
        return result

    def remove_pending_result(self, result: Any) -> Any:
        """Stop waiting for a result that is ready, forgotten or freed."""
        self._awaited.pop(id(result), None)
        return result

    def _drain(self) -> None:
        while alive := [*filter(None, [reference() for reference in [*self._awaited.values()]])]:
            results: dict[str, list[Any]] = {}
            for result in alive:
                results.setdefault(result.id, []).append(result)
            try:
                for id_, meta in self.get_many(results, BACKGROUND_WAIT_S):
                    for result in results[id_]:
                        self.remove_pending_result(result)._maybe_set_cache(meta)
            except CeleryTimeoutError:
                pass
            except Exception:  # noqa: BLE001 - the other results must still get their callbacks
                _log.exception("the wait for a result, or its callback, has failed")
                self._sleep(WAIT_S)
            del alive, results, result  # or weak references would never end
        self._drainer = None

    def iter_native(
        self, result: Any, *args: Any, on_interval: Callable[[], Any] | None = None, **options: Any
    ) -> Iterator[tuple[str, Any]]:
        """Yield the results of a group. If a parent task has failed, raise its error, because the group never runs."""

        def check_parents() -> None:
            for parent in reversed(list(_parents(result))):
                parent.maybe_throw()
            if on_interval:
                on_interval()

        members = {one.id: one for one in result.results if isinstance(one, AsyncResult)}
        for id_, meta in super().iter_native(result, *args, on_interval=check_parents, **options):
            if id_ in members:
                members[id_]._maybe_set_cache(meta)  # calls the callbacks of ``then``
            yield id_, meta

    # --- chords ---------------------------------------------------------------------------------
    # A chord is a group of tasks (the header; each task is a part), and a task that gets their results (the body).
    # The ids that Celery passes can be UUID objects.

    def apply_chord(self, header_result_args: Any, body: Any, **_kwargs: Any) -> None:
        """Save the structure of a chord's header if it has nested groups.

        Celery's default would start a task that polls for the parts. Here the last part sends the body.
        """
        del body
        self.ensure_chords_allowed()
        group_id, results = str(header_result_args[0]), header_result_args[1]
        self._run(lambda client: self._chords.reset(client, group_id))
        if type(results) not in {list, tuple}:
            return  # a generator, which must not be read ahead: Celery sends its tasks as it yields them
        if any(isinstance(result, GroupResult) for result in results):
            header = self.encode({"result": self.app.GroupResult(group_id, results).as_tuple()})
            self._run(lambda client: self._chords.set_header(client, group_id, header))
            self.set_chord_size(group_id, _count_tasks(results))  # before a nested group can

    def set_chord_size(self, group_id: str, chord_size: int) -> None:
        """Store the number of parts of a chord."""
        self._run(lambda client: self._chords.set_size(client, str(group_id), chord_size))

    def add_to_chord(self, chord_id: str, result: Any) -> None:
        """Record that one part was added to a chord."""
        del result
        # Not retried, because a retry could count the part twice.
        self._run(lambda client: self._chords.add(client, str(chord_id)))

    def on_chord_part_return(self, request: Any, state: str, result: Any, **_kwargs: Any) -> None:
        """Store the result of a chord's part, and send the chord's body if this was the last part."""
        if not request.group or not request.id:
            return
        group, part, index = str(request.group), str(request.id), request.group_index
        value = self.encode([part, state, self.encode_result(result, state)])
        is_complete = self._run_with_retries(
            lambda client: self._chords.store_part_result(client, group, part, index, value)
        )
        if not is_complete:
            return
        if self._run_with_retries(lambda client: self._chords.acquire_body(client, group)):
            self._send_body(group, maybe_signature(request.chord, app=self.app))
            self._run_with_retries(lambda client: self._chords.mark_body_sent(client, group))
        self._run_with_retries(lambda client: self._chords.expire(client, group))

    def _send_body(self, group: str, body: Any) -> None:
        """Send a chord's body with the results of its parts. If a part has failed, mark the body as failed instead."""
        try:
            results = self._results_of(group)
        except Exception as error:  # noqa: BLE001 - a part may have raised any exception
            _log.error("chord %s: %s", group, error)
            failure = (
                error if isinstance(error, ChordError) else ChordError(f"Join error: {error!r}")
            )
            self.chord_error_from_stack(body, failure)
        else:
            try:
                self._publish_at_least_once(group, body, results)
            except TooLarge as error:  # each result fits into a doc, but not all into one task
                _log.error("chord %s: %s", group, error)
                self.chord_error_from_stack(body, ChordError(f"Callback error: {error!r}"))

    def _publish_at_least_once(self, group: str, body: Any, results: list[Any]) -> None:
        """Publish a chord's body, until that is known to have succeeded. Otherwise the chord might never end."""
        while True:
            try:
                body.delay(results)
            except (OutcomeUnknown, OperationalError) as error:
                _log.warning("the body of chord %s is sent again: %s", group, error)
                self._sleep(RESEND_S)
            else:
                return

    def _results_of(self, group: str) -> list[Any]:
        """Return the results of a chord's header, nested like the header itself.

        Raises:
            ChordError: a part has failed.
        """
        stored = self._run_with_retries(lambda client: self._chords.results(client, group))
        parts = map(self.decode, stored)
        results = {part[0]: self._result_of_part(*part) for part in parts}
        header = self._run_with_retries(lambda client: self._chords.header(client, group))
        if header is None:
            return list(results.values())
        # Do not join the group as Celery does, because the tasks' own results may have expired.
        return _nest(result_from_tuple(self.decode(header)["result"], self.app), results)

    def _result_of_part(self, part: str, state: str, result: Any) -> Any:
        if state in states.EXCEPTION_STATES:
            result = self.exception_to_python(result)
        if state in states.PROPAGATE_STATES:
            raise ChordError(f"Dependency {part} raised {result!r}") from result
        return result

    # --- the cluster ----------------------------------------------------------------------------

    def _run(self, start: Callable[[AsyncClient], Coroutine[Any, Any, R]]) -> R:
        return bridge_of(self._client).run(start)

    def _run_with_retries(self, start: Callable[[AsyncClient], Coroutine[Any, Any, R]]) -> R:
        return self._run(partial(_with_retries, start))


async def _with_retries(
    start: Callable[[AsyncClient], Coroutine[Any, Any, R]], client: AsyncClient
) -> R:
    """Run an idempotent call, and retry it until a node responds."""
    return await retry_until_resolved(
        client.clock, "a call of the result backend", lambda _key: start(client)
    )


def _nest(group: Any, results: dict[str, Any]) -> list[Any]:
    """Return ``results``, which are keyed by task id, in the structure of a ``GroupResult``."""
    return [
        _nest(member, results) if isinstance(member, GroupResult) else results[str(member.id)]
        for member in group.results
    ]


def _count_tasks(results: Iterable[Any]) -> int:
    return sum(_count_tasks(one.results) if isinstance(one, GroupResult) else 1 for one in results)


def _parents(result: Any) -> Iterator[Any]:
    while result := getattr(result, "parent", None):
        yield result


def _lifetime_ms(setting: str, expires_s: float | None) -> int:
    """Convert the value of a Celery setting to a lifetime for ``ExpiringDocs``, where 0 means forever."""
    if not expires_s:
        return 0
    if expires_s > MAX_EXPIRES_S:
        raise ImproperlyConfigured(
            f"{setting} is {round(expires_s)} s. raftq keeps a result for 7 days at most, or forever with None."
        )
    return max(1, round(expires_s * 1_000))
