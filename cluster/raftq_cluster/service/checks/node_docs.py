"""Reserve the namespaces whose docs nodes act on without a token. Does no I/O.

A subscription makes the relay read one queue and write to another, and so does the redrive policy of an SQS queue. A
pattern such as ``/r*`` can match these namespaces by accident. So any access to their docs also needs ``admin`` on all
queues, which no policy agent grants. Other tokens use the verbs that check their permissions on the queues concerned.
"""

from typing import Final

from raftq.wire.names import SQS_NAMESPACE
from raftq_cluster.core.permissions import ADMIN, CHANGE, CLAIM, DELETE, INSERT, READ

SUBSCRIPTIONS_NAMESPACE: Final = "/raftq-subscriptions"
NODE_NAMESPACES: Final = frozenset((SUBSCRIPTIONS_NAMESPACE, SQS_NAMESPACE))
# What a verb gives itself on all queues, to use these docs for a client. It is not ``ALL``, which would lift the
# client's quotas.
NODE_DOCS: Final = ADMIN | READ | INSERT | CHANGE | DELETE | CLAIM
