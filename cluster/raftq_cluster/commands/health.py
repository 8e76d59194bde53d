"""``raftqd health``: ask the node with these settings whether it is healthy, for the health check of a container.

Reads the node's settings to find its address. Imports few modules, because it is started every few seconds.
"""

import json
import ssl
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from pathlib import Path
from typing import Final

from raftq_cluster.config import EXIT_USAGE, StartError
from raftq_cluster.config.certificates import load_pem_files
from raftq_cluster.config.settings import Address, Settings

TIMEOUT_S: Final = 3.0
READY: Final = "/readyz"
LIVE: Final = "/livez"
_MAX_RESPONSE_BYTES: Final = 64 * 1024
_LOOPBACK: Final = {"0.0.0.0": "127.0.0.1", "::": "::1"}  # noqa: S104 - only compared, never bound


def probe(settings: Settings, path: str) -> str:
    """Request a health endpoint of the node. Return "" if the node is healthy, otherwise the reason.

    Raises:
        StartError: the HTTP port in the settings is 0, so the real port is unknown. Or a PEM file cannot be used.
    """
    if settings.http.port == 0:
        raise StartError("--http: with port 0, the node's address is unknown", exit_code=EXIT_USAGE)
    address = Address(_LOOPBACK.get(settings.http.host, settings.http.host), settings.http.port)
    connection = _connection(settings, address)
    try:
        connection.request("GET", path)
        response = connection.getresponse()
        body = response.read(_MAX_RESPONSE_BYTES)
    except (OSError, HTTPException) as error:
        return f"no response from {address}: {error}"
    finally:
        connection.close()
    return "" if response.status == 200 else _failure_reason(response.status, body)


def _connection(settings: Settings, address: Address) -> HTTPConnection:
    if not settings.tls_cert:
        return HTTPConnection(*address, timeout=TIMEOUT_S)
    # The server's certificate is not verified, because the check sends no secret and reads only the health status.
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    if settings.tls_ca:  # the node requires a client certificate; use its own
        load_pem_files(context, "--tls-", Path(settings.tls_cert), Path(settings.tls_key))
    return HTTPSConnection(*address, timeout=TIMEOUT_S, context=context)


def _failure_reason(status: int, body: bytes) -> str:
    try:
        detail = json.loads(body)["detail"]
    except (ValueError, KeyError, TypeError):
        return f"the response status was {status}"
    return str(detail)
