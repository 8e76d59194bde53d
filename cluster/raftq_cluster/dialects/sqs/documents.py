"""The parameters of SQS's actions. Unknown ones are ignored, because a newer SDK may send them.

Only types are checked here. A wrong value has an error of its own, and in a batch it fails only its entry.
"""

from typing import Any, Generic, TypeAlias, TypeVar

from msgspec import Struct, field

Reply: TypeAlias = dict[str, Any]
"""The result of an action, in the shape of the JSON protocol."""


class _Document(Struct, kw_only=True, rename="pascal", gc=False):
    pass


class QueueRequest(_Document):
    """The parameters of an action that only names a queue."""

    queue_url: str = ""


class Entry(QueueRequest):
    """One message's parameters: a whole request with ``queue_url``, or an entry of a batch with ``id``."""

    id: str = ""


EntryT = TypeVar("EntryT", bound=Entry)


class Batch(QueueRequest, Generic[EntryT]):
    """The parameters of an action on several messages."""

    entries: list[EntryT] = []


class Attribute(_Document, omit_defaults=True):
    """The value of a message attribute."""

    data_type: str = ""
    string_value: str | None = None
    binary_value: bytes | None = None


class Send(Entry):
    """The parameters of ``SendMessage``."""

    message_body: str = ""
    delay_seconds: int | None = None
    message_attributes: dict[str, Attribute] | None = None
    message_system_attributes: dict[str, Attribute] | None = None
    message_group_id: str | None = None
    message_deduplication_id: str | None = None


class Settle(Entry):
    """The parameters of ``DeleteMessage`` and ``ChangeMessageVisibility``."""

    receipt_handle: str = ""
    visibility_timeout: int | None = None


class Receive(QueueRequest):
    """The parameters of ``ReceiveMessage``."""

    max_number_of_messages: int = 1
    visibility_timeout: int | None = None
    wait_time_seconds: int | None = None
    attribute_names: list[str] = []
    message_system_attribute_names: list[str] = []
    message_attribute_names: list[str] = []
    receive_request_attempt_id: str = ""


class Create(_Document):
    """The parameters of ``CreateQueue`` and ``GetQueueUrl``."""

    queue_name: str = ""
    attributes: dict[str, str] = {}
    tags: dict[str, str] = field(default_factory=dict, name="tags")  # lower case in SQS's model


class QueueProperties(QueueRequest):
    """The parameters of the actions that read or change attributes and tags."""

    attribute_names: list[str] = []
    attributes: dict[str, str] = {}
    tags: dict[str, str] = {}
    tag_keys: list[str] = []


class Listing(QueueRequest):
    """The parameters of ``ListQueues`` and ``ListDeadLetterSourceQueues``."""

    queue_name_prefix: str = ""
    next_token: str = ""
    max_results: int | None = None


class Move(_Document):
    """The parameters of the actions on message move tasks."""

    source_arn: str = ""
    destination_arn: str = ""
    max_number_of_messages_per_second: int | None = None
    max_results: int = 1
    task_handle: str = ""
