"""Compile the busiest modules with mypyc while a wheel is built. ``pyproject.toml`` says how to ask for it.

The wheel has the sources too, so tracebacks show them.
"""

import os
from contextlib import chdir
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

# What only a build needs may be missing where types are checked.
from hatchling.builders.hooks.plugin.interface import (  # type: ignore[import-not-found, unused-ignore]
    BuildHookInterface,
)

# The DESIGN.md of core says why these.
MODULES: Final = (
    "client/raftq/jobs/runs.py",
    "client/raftq/wire/names.py",
    "client/raftq/wire/text.py",
    "client/raftq/worker/commits.py",
    "client/raftq/worker/contexts.py",
    "client/raftq/worker/execution.py",
    "client/raftq/worker/leases.py",
    "client/raftq/worker/slots.py",
    "client/raftq/worker/threads.py",
    "cluster/raftq_cluster/core/machine.py",
    "cluster/raftq_cluster/core/state.py",
    "cluster/raftq_cluster/core/hash_chain.py",
    "cluster/raftq_cluster/core/trimming.py",
    "cluster/raftq_cluster/core/handlers/*.py",
    "cluster/raftq_cluster/core/transitions/*.py",
    "cluster/raftq_cluster/core/tables/*.py",
    "cluster/raftq_cluster/codec/entries.py",
    "cluster/raftq_cluster/backends/sinks.py",
    "cluster/raftq_cluster/backends/waiting_claims.py",
    "cluster/raftq_cluster/backends/raft/disk_space.py",
    "cluster/raftq_cluster/backends/raft/engine.py",
    "cluster/raftq_cluster/backends/raft/pacing.py",
    "cluster/raftq_cluster/backends/raft/log_clock.py",
    "cluster/raftq_cluster/backends/raft/log_entries.py",
    "cluster/raftq_cluster/backends/raft/messages.py",
    "cluster/raftq_cluster/backends/raft/peer_handler.py",
    "cluster/raftq_cluster/backends/raft/proposals/*.py",
    "cluster/raftq_cluster/backends/raft/consensus/config_log.py",
    "cluster/raftq_cluster/backends/raft/consensus/elections.py",
    "cluster/raftq_cluster/backends/raft/consensus/log_matching.py",
    "cluster/raftq_cluster/backends/raft/consensus/member.py",
    "cluster/raftq_cluster/backends/raft/consensus/pysyncobj_core.py",
    "cluster/raftq_cluster/backends/raft/consensus/read_index.py",
    "cluster/raftq_cluster/backends/raft/consensus/replication.py",
    "cluster/raftq_cluster/backends/raft/storage/hard_state.py",
    "cluster/raftq_cluster/backends/raft/storage/wal.py",
    "cluster/raftq_cluster/backends/raft/storage/memory_log.py",
    "cluster/raftq_cluster/backends/raft/storage/records.py",
    "cluster/raftq_cluster/backends/raft/storage/segments.py",
    "cluster/raftq_cluster/backends/raft/storage/store.py",
    "cluster/raftq_cluster/backends/raft/transport/framing.py",
    "cluster/raftq_cluster/backends/raft/transport/inbound.py",
    "cluster/raftq_cluster/backends/raft/transport/network.py",
    "cluster/raftq_cluster/backends/raft/transport/outbound.py",
    "cluster/raftq_cluster/servers/text/batch.py",
    "cluster/raftq_cluster/servers/text/batch_pacer.py",
    "cluster/raftq_cluster/servers/text/connection.py",
    "cluster/raftq_cluster/servers/text/parser.py",
    "cluster/raftq_cluster/servers/text/replies.py",
    "cluster/raftq_cluster/servers/text/session.py",
    "cluster/raftq_cluster/service/protocol/requests.py",
    "cluster/raftq_cluster/service/names.py",
    "cluster/raftq_cluster/service/protocol/responses.py",
    "cluster/raftq_cluster/service/protocol/numbered_tasks.py",
    "cluster/raftq_cluster/service/quotas/storage.py",
    "cluster/raftq_cluster/service/quotas/tenants.py",
    "cluster/raftq_cluster/service/waiters.py",
    "cluster/raftq_cluster/service/workers.py",
    "cluster/raftq_cluster/service/events/durations.py",
    "cluster/raftq_cluster/service/events/feed.py",
    "cluster/raftq_cluster/service/events/rates.py",
    "cluster/raftq_cluster/service/events/tally.py",
    "cluster/raftq_cluster/service/events/window.py",
)


class CompiledBuild(BuildHookInterface):  # type: ignore[type-arg, misc, unused-ignore]
    """Adds the compiled modules to a wheel."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Compile, and tell hatchling what came of it. Someone who edits the sources wants them as they are."""
        if version == "editable":
            return
        # hatchling reads this module before it has installed what a build needs.
        from mypyc.build import mypycify  # noqa: PLC0415
        from setuptools import (  # type: ignore[import-untyped, unused-ignore]  # noqa: PLC0415
            Distribution,
        )

        root = Path(self.root).resolve()
        self._folder = TemporaryDirectory()
        with chdir(self._folder.name):  # so nothing is left in the checkout
            # Tracebacks name these paths, and Python looks for them where the wheel is installed.
            Path("raftq").symlink_to(root / "client/raftq")
            Path("raftq_cluster").symlink_to(root / "cluster/raftq_cluster")
            found = [path for name in MODULES for path in sorted(root.glob(name))]
            modules = [str(Path(*path.relative_to(root).parts[1:])) for path in found]
            options = ["--follow-imports=silent", "--ignore-missing-imports", *modules]
            level = os.environ.get("MYPYC_OPT_LEVEL", "3")
            # What a debugger needs would name this folder, and no two builds would be equal.
            extensions = mypycify(options, opt_level=level, debug_level="0")
            for extension in extensions:
                # The search for warnings would take gcc longer than the rest without optimisation.
                extension.extra_compile_args.append("-Wno-all")
            command = Distribution({"ext_modules": extensions}).get_command_obj("build_ext")
            command.build_lib = "compiled"
            command.ensure_finalized()
            command.run()
            compiled = Path("compiled").resolve()
        for path in compiled.rglob("*.so"):
            build_data["force_include"][str(path)] = str(path.relative_to(compiled))
        build_data.update(pure_python=False, infer_tag=True)

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:  # noqa: ARG002
        """Remove what was compiled: the wheel has it."""
        if version != "editable":
            self._folder.cleanup()
