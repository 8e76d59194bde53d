"""A node runs on the pinned Raft library or not at all."""

import pytest
from pysyncobj import SyncObj, syncobj

from raftq_cluster.backends.raft.consensus import pysyncobj_overrides as overrides
from raftq_cluster.backends.raft.consensus.library_check import verify_library
from raftq_cluster.config import StartError


def verify_installed(**changes):
    overrides.installed_library.cache_clear()
    verify_library(overrides.installed_library()._replace(**changes))


def test_verify_installed_accepts_installed_library():
    verify_installed()


def test_verify_installed_rejects_other_version():
    with pytest.raises(StartError, match=r"its version is 0\.3\.18; reinstall it with: pip"):
        verify_installed(version="0.3.18")


def test_overrides_name_only_what_the_library_has():
    names = {*overrides.OVERRIDES.values(), *overrides.METHODS.values(), *overrides.FIELDS.values()}
    assert names <= {*dir(SyncObj), *SyncObj.__init__.__code__.co_names}
    assert set(overrides.GLOBALS) <= set(vars(syncobj))


def test_verify_installed_rejects_patched_source():
    digests = dict(overrides.installed_library().digests)
    digests["pysyncobj.syncobj"] = "0" * 64
    with pytest.raises(StartError, match=r"the source of pysyncobj\.syncobj has been changed"):
        verify_installed(digests=digests)


def test_verify_installed_rejects_missing_source():
    with pytest.raises(StartError, match="has been changed"):
        verify_installed(digests={})
