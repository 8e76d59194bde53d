"""Send raw requests in the JSON and query protocols of SQS, to test input that no SDK produces."""

import json
from collections.abc import Iterator, Mapping
from typing import Any, Final
from urllib.parse import urlencode

from tests.support.in_process.http_node import Answer, Header, Peer

JSON: Final = ("Content-Type", "application/x-amz-json-1.0")
FORM: Final = ("Content-Type", "application/x-www-form-urlencoded; charset=utf-8")


def credential(access_key: str) -> Header:
    """Return the ``Authorization`` header of a signed request."""
    scope = f"{access_key}/20260101/eu-west-1/sqs/aws4_request"
    return "Authorization", f"AWS4-HMAC-SHA256 Credential={scope}, SignedHeaders=host, Signature=0"


def target(action: str) -> Header:
    """Return the header that names an action in the JSON protocol."""
    return "X-Amz-Target", f"AmazonSQS.{action}"


async def ask(
    peer: Peer, action: str, request: Mapping[str, Any], *headers: Header, path: str = "/"
) -> Answer:
    """Send a request in the JSON protocol."""
    return await peer.ask(
        "POST", path, JSON, target(action), *headers, body=json.dumps(request).encode()
    )


def form_of(action: str, request: Mapping[str, Any]) -> bytes:
    """Return the query protocol's body for a request of the JSON protocol."""
    return urlencode([("Action", action), *_flattened(action, request, "")]).encode()


def _flattened(action: str, document: Mapping[str, Any], prefix: str) -> Iterator[tuple[str, Any]]:
    for name, value in document.items():
        members = value
        member_name = f"{action}RequestEntry" if name == "Entries" else name[:-1]
        if isinstance(value, dict) and name != "Value":
            key = "Key" if name == "Tags" else "Name"
            members = [{key: item_name, "Value": item} for item_name, item in value.items()]
        if isinstance(members, list):
            numbered = {f"{member_name}.{number}": item for number, item in enumerate(members, 1)}
        else:
            numbered = {name: value}
        for path, item in numbered.items():
            if isinstance(item, dict):
                yield from _flattened(action, item, f"{prefix}{path}.")
            else:
                yield prefix + path, item
