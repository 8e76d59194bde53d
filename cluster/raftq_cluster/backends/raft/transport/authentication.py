"""Mutual challenge-response authentication of a new connection with the cluster secret, which is never sent.

The handshake has four frames:

1. The connecting node sends ``Hello``, with a nonce.
2. The accepting node sends ``HelloChallenge``, with another nonce.
3. The connecting node sends an empty frame, signed.
4. The accepting node sends ``HelloAccepted`` or ``HelloRefused``, signed.

A signed frame ends with an HMAC-SHA256, whose key is derived from the secret and the first two frames. So a
recorded MAC cannot be replayed on another connection, and it is bound to the nodes and the purpose in the hello.

The request and the response of ``Network.ask`` are signed too. The frames between members are not, because that would
be too slow. Use TLS to protect those from tampering.
"""

import hmac
from hashlib import sha256
from secrets import token_bytes
from typing import Final

from raftq_cluster.backends.raft.transport.api import PeerError

MAC_BYTES: Final = 32
_NONCE_BYTES: Final = 32
_PURPOSE: Final = b"raftq peer connection"


class InvalidMacError(PeerError):
    """The other node does not know the secret, or its frame was tampered with."""


def new_nonce() -> bytes:
    """Return a random nonce for one connection."""
    return token_bytes(_NONCE_BYTES)


class FrameSigner:
    """Signs the frames that this side of a connection sends, and verifies the frames that it receives.

    Args:
        secret: the cluster secret.
        hello: the first frame of the node that connects.
        challenge: the reply of the node that accepts.
        accepts: whether this node is the one that accepts.
    """

    def __init__(self, secret: bytes, hello: bytes, challenge: bytes, *, accepts: bool) -> None:
        transcript = sha256(hello).digest() + sha256(challenge).digest()
        self._key = hmac.digest(secret, _PURPOSE + transcript, "sha256")
        self._accepts = accepts
        self._signed_count = self._verified_count = 0

    def sign(self, frame: bytes) -> bytes:
        self._signed_count += 1
        return frame + self._mac_of(frame, self._signed_count, by_acceptor=self._accepts)

    def open(self, frame: bytes) -> bytes:
        """Verify the MAC of a frame, and return the frame without it.

        Raises:
            InvalidMacError: the MAC is wrong. This also detects replayed, dropped and reflected frames.
        """
        self._verified_count += 1
        payload, mac = frame[:-MAC_BYTES], frame[-MAC_BYTES:]
        expected = self._mac_of(payload, self._verified_count, by_acceptor=not self._accepts)
        if not hmac.compare_digest(mac, expected):
            raise InvalidMacError(
                "the other node has another cluster secret: give both the same --cluster-secret-file"
            )
        return payload

    def _mac_of(self, frame: bytes, number: int, *, by_acceptor: bool) -> bytes:
        # The counter is one byte, so each side can sign at most 255 frames.
        prefix = bytes((by_acceptor, number))
        return hmac.digest(self._key, prefix + frame, "sha256")
