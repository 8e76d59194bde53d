"""The query protocol of SDKs from before November 2023: a form as the request, and XML as the response.

Both are translated from and to the shapes of the JSON protocol. A form flattens lists and maps:

    AttributeName.1=All                              {"AttributeNames": ["All"]}
    Attribute.1.Name=A&Attribute.1.Value=1           {"Attributes": {"A": "1"}}
    DeleteMessageBatchRequestEntry.1.Id=a            {"Entries": [{"Id": "a"}]}
"""

from binascii import a2b_qp
from typing import Any, Final

import msgspec

from raftq_cluster.dialects.sqs.documents import Reply
from raftq_cluster.dialects.sqs.errors import SqsError
from raftq_cluster.dialects.sqs.message_format import INVALID_CHARACTER

MAX_FIELDS: Final = 1_000  # a full batch with all attributes has 400
_MAX_DEPTH: Final = 6  # as in SendMessageBatchRequestEntry.1.MessageAttribute.1.Value.DataType
_NAMESPACE: Final = "http://queue.amazonaws.com/doc/2012-11-05/"
# The name of a map's items, and of their keys.
_MAPS: Final = {
    "Attribute": "Name", "MessageAttribute": "Name", "MessageSystemAttribute": "Name", "Tag": "Key",
}  # fmt: skip
_LISTS: Final = frozenset(
    {"AttributeName", "MessageAttributeName", "MessageSystemAttributeName", "TagKey"}
)
# The element for each item of a list in a response. Those of other lists are named after the action.
_ELEMENTS: Final = {
    "Messages": "Message", "QueueUrls": "QueueUrl", "queueUrls": "QueueUrl", "Failed": "BatchResultErrorEntry",
}  # fmt: skip


def parse(body: bytes) -> dict[str, Any]:
    """Return the parameters of a form. All values are strings.

    Raises:
        SqsError: ``MalformedQueryString``.
    """
    fields = body.split(b"&", MAX_FIELDS)
    if len(fields) > MAX_FIELDS:
        raise _malformed(f"it has more than {MAX_FIELDS} fields")
    tree: dict[str, Any] = {}
    for field in fields:
        name, _, value = field.partition(b"=")
        *parents, leaf = _unquote(name).split(".", _MAX_DEPTH)
        node = tree
        for parent in parents:
            node = node.setdefault(parent, {})
            if not isinstance(node, dict):
                raise _malformed("a parameter has both a value and members")
        node[leaf] = _unquote(value)
    parameters: dict[str, Any] = _unflatten(tree)
    return parameters | {"tags": parameters.get("Tags", {})}  # see ``documents.Create``


def _unquote(text: bytes) -> str:
    # Percent-encoding is quoted-printable with another escape character. ``urllib`` would block the event loop for
    # half a second to decode a large message.
    escaped = text.replace(b"=", b"%3D").replace(b"%", b"=").replace(b"+", b" ")
    try:
        return a2b_qp(escaped).decode()
    except UnicodeDecodeError:
        raise _malformed("it is not percent-encoded UTF-8") from None


def _unflatten(node: Any) -> Any:
    if not isinstance(node, dict):
        return node
    document: dict[str, Any] = {}
    for name, child in node.items():
        if name in _MAPS:
            document[f"{name}s"] = _map_of(_items_of(child), _MAPS[name])
        elif name in _LISTS:
            document[f"{name}s"] = _items_of(child)
        elif name.endswith("RequestEntry"):
            document["Entries"] = _items_of(child)
        elif child != "" or not name.endswith("s"):  # botocore sends an empty list as "Names="
            document[name] = _unflatten(child)
    return document


def _items_of(node: Any) -> list[Any]:
    """Return the numbered members of a parameter in order. Old clients send a single item without a number."""
    if isinstance(node, dict) and all(map(str.isdecimal, node)):
        numbers = sorted(node, key=lambda number: (len(number), number))
        return [_unflatten(node[number]) for number in numbers]
    return [_unflatten(node)] if node else []


def _map_of(items: list[Any], key: str) -> dict[str, Any]:
    if not all(isinstance(item, dict) and isinstance(item.get(key), str) for item in items):
        raise _malformed(f"an item of a map has no {key}")
    return {item[key]: item.get("Value", "") for item in items}


def _malformed(reason: str) -> SqsError:
    return SqsError("MalformedQueryString", f"The form is malformed: {reason}.")


def render(action: str, reply: Reply, request_id: str) -> bytes:
    """Return the XML response of a successful action."""
    members = {
        f"{action}Result": msgspec.to_builtins(reply),
        "ResponseMetadata": {"RequestId": request_id},
    }
    return _document(f"{action}Response", _content(members, action))


def render_error(error: SqsError, request_id: str) -> bytes:
    """Return the XML response of an error."""
    message = INVALID_CHARACTER.sub("?", error.message)
    details = {"Type": error.fault, "Code": error.code, "Message": message}
    return _document("ErrorResponse", _content({"Error": details, "RequestId": request_id}, ""))


def _document(root: str, content: str) -> bytes:
    return f'<?xml version="1.0"?><{root} xmlns="{_NAMESPACE}">{content}</{root}>'.encode()


def _content(value: Any, action: str) -> str:
    if isinstance(value, str):
        text = value.replace("&", "&amp;").replace("<", "&lt;").replace(">", "&gt;")
        return text.replace("\r", "&#xD;")  # a parser would turn it into a line feed
    if not isinstance(value, dict):
        return str(value).lower()  # a number or a boolean
    elements = []
    for name, member in value.items():
        tag, items = name, [member]
        if isinstance(member, list):
            tag, items = _ELEMENTS.get(name, f"{action}ResultEntry"), member
        elif name[:-1] in _MAPS:
            tag = name[:-1]
            items = [{_MAPS[tag]: key, "Value": item} for key, item in member.items()]
        elements += [f"<{tag}>{_content(item, action)}</{tag}>" for item in items]
    return "".join(elements)
