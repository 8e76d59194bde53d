"""Remove a tenant from a program, with the steps of "Offboard a tenant" in ``docs/tenants.md``."""

import raftq


def offboard(client: raftq.Client, path: str, group: str) -> bool:
    """Return whether the tenant is gone from the app at ``path``. Call this last for the apps of subscribers."""
    client.jobs.cancel(path=path, group=group)
    client.groups.configure(path, group)  # removes its plans
    client.groups.resume(path, group)
    client.delete_tasks(path, group=group)  # skips running jobs, and workflows that have not ended
    cursor = ""
    while True:
        page = client.jobs.list(path, cursor, group=group, omit_values=True)
        if any(job.state != "failed" for job in page.tasks):
            return False
        if not (cursor := page.next):
            break
    client.delete_tasks(path, group=group, force=True)
    client.history.delete(path, group=group)
    return True
