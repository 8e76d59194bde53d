"""The versions of the state machine's rules.

Nodes with different releases of raftq can run in one cluster, and must get the same result from the same log. So a
changed rule, a new operation or a new field takes effect only from a certain log entry on. ``State.rules`` is the
version that is in force:

    if state.rules >= 2:  # the new rule
        ...

The same number is the log format (``codec.formats``). An operator raises it with ``raftq cluster upgrade``.

Never change the rules of version 1, or of any released version, because nodes would get different states from the same
log. Raise ``NEWEST`` instead, and add the change to ``FEATURES``. ``tests/vectors/format_N.zlib`` freezes version N.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

FIRST: Final = 1
NEWEST: Final = 3


def oldest_peer_format(max_format: int) -> int:
    """Return the log format that the peers of a node must be able to read: that of the previous release."""
    return max_format - 1


class Feature(NamedTuple):
    """A difference between two releases, which ends with a certain log format.

    A *rule* decides what stored data means, so its old behaviour stays forever. A *message* changes only what nodes
    send each other. Its old form is deleted in the next release, whose peers all use the new one.

    Attributes:
        log_format: the first log format that supports the feature.
        description: a sentence for operators. ``raftq check`` lists the features that are not yet enabled.
            It is empty if finalizing the upgrade changes nothing.
        names: the new operations (``"Purge"``), fields (``"OptionalFields.note"``) and field values
            (``"Settings.order=lifo"``). Using any of them is refused until the feature is enabled; see ``features``.
        is_message: True for a message, and False for a rule.
    """

    log_format: int
    description: str = ""
    names: tuple[str, ...] = ()
    is_message: bool = False


KEEPS_SIGNALS: Final = Feature(2, "A failed workflow keeps new signals for its requeue.")
TEXT_IN_ANY_LAYOUT: Final = Feature(2, "The history finds JSON as lists show it, such as a=1.")
SQL_REPLACES_FAILED: Final = Feature(2, "An enqueue in SQL replaces a failed or cancelled job.")
AFTER_FOLLOWS_REPLACEMENTS: Final = Feature(2, "A new job waits for its dependency's replacement.")
MORE_SETTINGS: Final = Feature(2, "SQS queues leave room for other queue settings.")
GUARDS_SIGNALS: Final = Feature(2, "A workflow accepts only one signal for a given version.")
KEEPS_DOC_REFUSALS: Final = Feature(2, "A change of a schedule runs once after a prefix has moved.")
SHARED_LIMITS: Final = Feature(
    2,
    "Several queues can share one limit.",
    (
        "Settings.shared",
        "Settings.uses",
        "ChangeOptions.snooze=limit",
        "ChangeOptions.snooze=limit_group",
    ),
)
MAX_DELAY: Final = Feature(
    2,
    "A debounce can have a max_delay.",
    ("InsertOptions.max_delay_ms", "OptionalFields.due_by"),
)
TOPICS: Final = Feature(2, "Nodes deliver the messages of topics.")
TERMS_IN_READS: Final = Feature(3, is_message=True)
PLAIN_WORKER_LISTS: Final = Feature(
    3, "Nodes send their lists of workers in a new form.", is_message=True
)
HELD_SUBSCRIPTIONS: Final = Feature(3, "Messages wait for a subscriber that a deploy has removed.")
TOPICS_BY_NAME: Final = Feature(3, "An app's limits and group pauses leave its topics alone.")
DELETES_WHOLE_WORDS: Final = Feature(
    3, "You can delete records by text, which matches whole words."
)
REOPENS_WORKFLOWS: Final = Feature(
    3, "A signal can start an ended workflow again.", ("InsertOptions.key_rule=replace_ended",)
)
STRICT_WITHOUT_MAX_DELAY: Final = Feature(3, "A queue with the order strict refuses max_delay.")
SQL_REPLACES_OWN: Final = Feature(
    3, "An enqueue in SQL replaces no job that has failed in another queue."
)
COUNTS_MEMBERS: Final = Feature(3, "A shared limit does not name its queues in errors.")
OWNER_REMOVES_MEMBER: Final = Feature(
    3, "The admin of a shared limit can remove a queue from it.", ("ChangeSettings.grants",)
)
CLAIMS_FREE_DOCS: Final = Feature(3, "A claim of docs can have if_free.", ("ClaimFreeDocs",))
FULL_STORE_DRAINS: Final = Feature(
    3,
    "A full store keeps room to finish the work that it has accepted.",
    ("OptionalFields.leads", "OptionalFields.pruned"),
)
GUARDS_MESSAGES: Final = Feature(3, "Editing a topic's message needs the permission delete.")
RETRY_POLICY: Final = Feature(
    3,
    "Queues have a retry policy, and a completion can ask for a retry.",
    ("Settings.attempts", "Settings.backoff_ms", "ChangeOptions.retries"),
)
UNDO: Final = Feature(
    3,
    "Cancellations and bulk deletions can be undone.",
    (
        "Settings.undo_ms",
        "OptionalFields.was_due",
        "OptionalFields.reason_code=deleted",
        "Change.reason_code=deleted",
    ),
)
REMEMBERS_TOKENS: Final = Feature(
    3,
    "The history names the token of a requeue, and of a cancellation that takes effect later.",
    ("OptionalFields.canceller",),
)
BUDGETS: Final = Feature(
    3,
    "Shared limits can have budgets, and tasks a cost.",
    (
        "Settings.unit",
        "Settings.budgets",
        "OptionalFields.cost",
        "ChangeOptions.cost",
        "DeleteOptions.cost",
    ),
)
LONG_RATES: Final = Feature(3, "A rate can have up to 12 digits.", ("long rate",))
PRIORITY_IN_LIMITS: Final = Feature(3, "A shared limit starts the highest priority first.")
NAMES_CAUSES: Final = Feature(3, "Diagnostics name the job that holds back a shared limit.")
CHILD_STREAMS: Final = Feature(
    3,
    "A child's output can appear in its workflow's stream.",
    ("InsertOptions.parent_step", "OptionalFields.parent_step"),
)
FAILS_WITHOUT_ERROR: Final = Feature(
    3, "A worker's move to a dead-letter queue is recorded as failed, even without an error."
)
KEEPS_EXPIRED_LEASES: Final = Feature(
    3, "A claim that never reaches its worker does not reset a task's count of expired leases."
)
FEATURES: Final[Sequence[Feature]] = (
    KEEPS_SIGNALS,
    TEXT_IN_ANY_LAYOUT,
    SQL_REPLACES_FAILED,
    AFTER_FOLLOWS_REPLACEMENTS,
    MORE_SETTINGS,
    GUARDS_SIGNALS,
    KEEPS_DOC_REFUSALS,
    SHARED_LIMITS,
    MAX_DELAY,
    TOPICS,
    TERMS_IN_READS,
    PLAIN_WORKER_LISTS,
    HELD_SUBSCRIPTIONS,
    TOPICS_BY_NAME,
    DELETES_WHOLE_WORDS,
    REOPENS_WORKFLOWS,
    STRICT_WITHOUT_MAX_DELAY,
    SQL_REPLACES_OWN,
    COUNTS_MEMBERS,
    OWNER_REMOVES_MEMBER,
    CLAIMS_FREE_DOCS,
    FULL_STORE_DRAINS,
    GUARDS_MESSAGES,
    RETRY_POLICY,
    UNDO,
    REMEMBERS_TOKENS,
    BUDGETS,
    LONG_RATES,
    PRIORITY_IN_LIMITS,
    NAMES_CAUSES,
    CHILD_STREAMS,
    FAILS_WITHOUT_ERROR,
    KEEPS_EXPIRED_LEASES,
)
