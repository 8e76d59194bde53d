"""Make sure that connections never use the last file descriptors of the process.

A node that cannot open the next file of its log must stop. So some descriptors are reserved for the node's own files.
"""

import resource
from typing import Final

PROTOCOLS: Final = 2  # HTTP and text: the limit on connections applies to each separately
# Descriptors reserved for the log, snapshots, peers, PostgreSQL, and connections being refused or in a TLS handshake.
RESERVED: Final = 1_024


def connections_that_fit(wanted: int) -> int:
    """Raise the soft limit on open files so that ``wanted`` connections of each protocol fit.

    Returns:
        The number of connections allowed for each protocol: ``wanted``, or fewer if the hard limit is too low.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    needed = PROTOCOLS * wanted + RESERVED
    if soft == resource.RLIM_INFINITY or soft >= needed:
        return wanted
    limit = needed if hard == resource.RLIM_INFINITY else min(hard, needed)
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
    return min(wanted, (limit - min(RESERVED, limit // 2)) // PROTOCOLS)
