"""Send many signals to a workflow."""

import raftq


def flood(handle, name, between=lambda: None, **options):
    """Send large signals until one is refused, and return how many were accepted, and the limit."""
    for count in range(70):
        try:
            handle.send(name, "x" * 260_000, **options)
        except raftq.Overloaded as error:
            return count, error.limit_name
        between()
    return 70, ""
