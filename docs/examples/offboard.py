"""Remove a tenant from a program, with the steps of "Offboard a tenant" in ``docs/tenants.md``."""

import raftq


def offboard(client: raftq.Client, path: str, group: str) -> bool:
    """Return whether the tenant is gone from the app at ``path``. Call this last for the apps of subscribers."""
    client.jobs.cancel(path=path, group=group)
    client.groups.configure(path, group)  # removes its plans
    client.groups.resume(path, group)
    client.delete_tasks(path, group=group)  # skips running jobs, and workflows that have not ended
    if states_of(client, path, group) - {"failed"}:
        return False
    client.delete_tasks(path, group=group, force=True)  # skips cleanup, such as a failed refund
    if states_of(client, path, group):
        return False
    client.history.delete(path, group=group)
    return True


def states_of(client: raftq.Client, path: str, group: str) -> set[str]:
    """Return the states of the tenant's remaining jobs."""
    states: set[str] = set()
    cursor = ""
    while True:
        page = client.jobs.list(path, cursor, group=group, omit_values=True)
        states |= {job.state for job in page.tasks}
        if not (cursor := page.next):
            return states
