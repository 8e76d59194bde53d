"""A node runs on the pinned Raft library or not at all."""

import pytest

from raftq_cluster.backends.raft.consensus import pysyncobj_overrides as core
from raftq_cluster.backends.raft.consensus.library_check import verify_library
from raftq_cluster.config import StartError

NAMES = [*core.OVERRIDES.values(), *core.FIELDS.values()]


def verify_installed(**changes):
    verify_library(core.installed_library()._replace(**changes), NAMES, core.GLOBALS)


def test_verify_installed_accepts_installed_library():
    verify_installed()


def test_verify_installed_rejects_other_version():
    with pytest.raises(StartError, match=r"its version is 0\.3\.18; reinstall it with: pip"):
        verify_installed(version="0.3.18")


@pytest.mark.parametrize("name", NAMES)
def test_verify_installed_rejects_missing_private_attribute(name):
    attributes = core.installed_library().attributes - {name}
    with pytest.raises(StartError, match=f"it has no {name}"):
        verify_installed(attributes=attributes)


@pytest.mark.parametrize("name", core.GLOBALS)
def test_verify_installed_rejects_missing_module_global(name):
    module_globals = core.installed_library().module_globals - {name}
    with pytest.raises(StartError, match=f"its module has no {name}"):
        verify_installed(module_globals=module_globals)


def test_verify_installed_rejects_patched_source():
    digests = dict(core.installed_library().digests)
    digests["pysyncobj.syncobj"] = "0" * 64
    with pytest.raises(StartError, match=r"the source of pysyncobj\.syncobj has been changed"):
        verify_installed(digests=digests)


def test_verify_installed_rejects_missing_source():
    with pytest.raises(StartError, match="has been changed"):
        verify_installed(digests={})
