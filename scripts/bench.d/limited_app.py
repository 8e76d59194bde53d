"""The application of ``shared_limits.py``: five functions that call a mock API, and one gateway that does."""

import os
import socket
from typing import Any, Final

import raftq

LIMITS: Final[dict[str, Any]] = {
    "rate": "20/s", "max_running": 5, "rate_per_group": "5/s", "max_running_per_group": 2, "burst": 1,
}  # fmt: skip

app = raftq.App("/market")
partner = app.limit("partner", **LIMITS)


def call(seller: str) -> None:
    """Tell the API the seller and the log time of this job's claim, and wait for its response."""
    claimed_at = raftq.current_job().task.modified
    with socket.create_connection(("127.0.0.1", int(os.environ["PARTNER_PORT"]))) as connection:
        connection.sendall(f"{seller} {claimed_at}\n".encode())
        connection.recv(1)


NAMES: Final = ("payout", "refund", "label", "stock", "price")
functions = [app.job(name=name, uses=partner)(call) for name in NAMES]
gateway = app.job(name="gateway", **LIMITS)(call)
