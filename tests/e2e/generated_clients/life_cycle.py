"""Insert, list, claim, renew, complete and cancel with the client that openapi-python-client has generated."""

import sys

from raftq_client import Client, models
from raftq_client.api.tasks import cancel, claim, job, jobs, modify, renew, tasks

QUEUE = "/python/resize"
client = Client(sys.argv[1], raise_on_unexpected_status=True)


def call(operation, **arguments):
    response = operation.sync_detailed(client=client, **arguments)
    assert response.status_code == 200, response.content
    return response.parsed


inserts = [
    models.Insert(
        QUEUE,
        kind=models.InsertKind.JOB,
        key=key,
        delay_ms=delay_ms,
        keep_ms=60_000,
        value={"file": key},
    )
    for key, delay_ms in (("now", 0), ("obsolete", 60_000), ("later", 60_000))
]
inserted = call(modify, body=models.ModifyRequest(inserts=inserts)).inserted
assert len(call(tasks, queue=QUEUE).tasks) == 3

(task,) = call(claim, body=models.ClaimRequest([QUEUE])).tasks
assert task.value == {"file": "now"}

renewal = models.RenewRequest([models.Renewal(task.id, task.version)], lease_ms=60_000)
(renewed,) = call(renew, body=renewal).renewed
assert renewed.at > task.at

completion = models.JobCompletion(task.id, renewed.version, result="small.png")
done = models.ModifyRequest(completions=[completion])
call(modify, body=done)
assert call(job, id=task.id).result == "small.png"
assert modify.sync(client=client, body=done).code == "dependency"

call(cancel, body=models.CancelRequest(queue=QUEUE, key="obsolete"))
assert [call(job, id=it.id).state for it in inserted] == ["finished", "cancelled", "scheduled"]
assert len(call(jobs, path=QUEUE, state=models.JobsState.SCHEDULED).tasks) == 1
