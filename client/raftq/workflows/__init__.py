"""Durable workflows: functions whose steps, timers and signals survive crashes and deploys.

See ``docs/workflows.md``.
"""

from raftq.wire.workflows import WorkflowReport
from raftq.workflows.attempts import CurrentStep, current_step
from raftq.workflows.compatibility import CodeChanged
from raftq.workflows.definition import Workflow
from raftq.workflows.determinism import NondeterminismWarning
from raftq.workflows.flow import AsyncFlow
from raftq.workflows.handles import WorkflowHandle
from raftq.workflows.machine import ChildCancelled
from raftq.workflows.signals.updates import Signal, UpdateRequest
from raftq.workflows.sync_flow import Flow

__all__ = [
    "AsyncFlow",
    "ChildCancelled",
    "CodeChanged",
    "CurrentStep",
    "Flow",
    "NondeterminismWarning",
    "Signal",
    "UpdateRequest",
    "Workflow",
    "WorkflowHandle",
    "WorkflowReport",
    "current_step",
]
