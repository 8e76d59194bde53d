"""The fallback thread and its locks are native, whichever library has replaced Python's."""

import sys
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from raftq.worker.leases import os_threads


@pytest.mark.parametrize("library", ["gevent.monkey", "eventlet.patcher"])
def test_lock_and_thread_are_the_originals_that_a_library_has_replaced(monkeypatch, library):
    native, function = Mock(), Mock()
    originals = {"_thread": native}
    patcher = SimpleNamespace(
        get_original=lambda module, name: getattr(originals[module], name),
        is_monkey_patched=lambda module: module == "thread",
        original=originals.get,
    )
    monkeypatch.setitem(sys.modules, library, patcher)
    assert os_threads.new_lock() is native.allocate_lock.return_value
    os_threads.start_daemon(function, "test")
    native.start_new_thread.assert_called_once_with(function, ())


def test_thread_does_not_keep_the_process_from_exiting(monkeypatch):
    thread, function = Mock(), Mock()
    monkeypatch.setattr(os_threads, "threading", SimpleNamespace(Thread=thread))
    os_threads.start_daemon(function, "test")
    thread.assert_called_once_with(target=function, name="test", daemon=True)
