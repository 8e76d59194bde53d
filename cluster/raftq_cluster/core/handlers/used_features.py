"""Find out which features a modification uses, so that ``modify`` can skip the steps of all others."""

from msgspec import Struct

from raftq_cluster.core import operations as op
from raftq_cluster.core.field_types import key_of


class Uses(Struct, gc=False):
    """The features that a modification uses. A flag that is set without need costs time, but changes no result."""

    keys: bool = False  # an insert has a key
    parents: bool = False  # an insert is the child of a workflow
    leased_inserts: bool = False  # an insert asks for a lease; see ``dialect_operations``
    links: bool = False  # an insert or change waits for other tasks
    completions: bool = False  # a change completes a job
    cancellations: bool = False  # a change cancels a task
    snoozes: bool = False  # a change snoozes its task's group or queue
    costs: bool = False  # a change or delete gives the real cost of an attempt
    claim_resets: bool = False  # a change resets its task's count of claims
    inboxes: bool = False  # a part depends on a workflow's inbox, or sets its status
    expected_queues: bool = False  # a part requires that its task is in a certain queue
    journals: bool = False  # the modification appends to a journal, or trims a log
    streams: bool = False  # it appends to an output stream
    signals: bool = False  # it sends a signal
    docs: bool = False  # it writes or depends on docs


def uses_of(operation: op.Modify) -> Uses:
    """Return the features that a modification uses."""
    uses = Uses()
    for insert in operation.inserts:
        uses.keys |= bool(insert.optional and key_of(insert.optional))
        uses.leased_inserts |= insert.arrival in op.WITH_LEASE
        if insert.options:
            uses.parents |= bool(insert.options.parent)
            uses.links |= bool(insert.options.after)
    for change in operation.changes:
        if change.options:
            _add_change_options(uses, change.options)
    for delete in operation.deletes:
        if delete.options:
            uses.inboxes |= delete.options.seen is not None
            uses.costs |= delete.options.cost != ""
            uses.expected_queues |= delete.options.expected_queue != ""
    for depend in operation.depends:
        uses.inboxes |= bool(op.more_of(operation).posts)
        uses.expected_queues |= depend.expected_queue != ""
    if more := operation.more:
        uses.journals = bool(more.appends or more.trims)
        uses.streams = bool(more.emits)
        uses.signals = bool(more.posts)
        uses.docs = bool(more.docs.parts())
    return uses


def _add_change_options(uses: Uses, options: op.ChangeOptions) -> None:
    if options.completes:
        uses.completions = True
    if options.after:
        uses.links = True
    if options.cancel:
        uses.cancellations = True
    if options.snooze:
        uses.snoozes = True
    if options.cost:
        uses.costs = True
    if options.reset_claims:
        uses.claim_resets = True
    if options.suspend or options.status or options.seen is not None:
        uses.inboxes = True
    if options.expected_queue:
        uses.expected_queues = True
