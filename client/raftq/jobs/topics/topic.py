"""The topics that ``@app.topic`` returns.

To a client, a topic is an external job, which the nodes run: they enqueue a copy for each subscriber. So publishing is
enqueuing, and works wherever that does.
"""

from typing import Any, ClassVar, NoReturn, ParamSpec

from raftq.errors import MisuseError
from raftq.jobs.config import listed_topics
from raftq.jobs.definition import spec_of
from raftq.jobs.functions import JobFunction
from raftq.jobs.handles import Job

P = ParamSpec("P")


class Topic(JobFunction[P, None]):
    """A kind of fact that jobs and workflows subscribe to with ``on=``. Its parameters are the fields of a message.

    It has the ``options`` of a job function, and ``current_job().then`` and ``flow.enqueue`` take it like one.
    """

    _kind: ClassVar[str] = "a topic"

    def __repr__(self) -> str:
        return f"Topic({self.queue!r})"

    def __call__(self, *_args: Any, **_kwargs: Any) -> NoReturn:
        """Always raise ``MisuseError``, because a topic's function only declares the fields."""
        raise MisuseError(f"a topic cannot be called: write {self.name}.publish(…)")

    def publish(self, /, *args: P.args, **kwargs: P.kwargs) -> Job[None]:
        """The same as :meth:`apublish`, for programs without an event loop."""
        return self.enqueue(*args, **kwargs)

    async def apublish(self, /, *args: P.args, **kwargs: P.kwargs) -> Job[None]:
        """Store a message, for which each subscriber then gets one job. Raises as :meth:`JobFunction.aenqueue`.

        In a job, this takes effect at once, and again in each retry. Use ``current_job().then(topic, …)`` there.
        """
        return await self.aenqueue(*args, **kwargs)


def note_subscriber(function: JobFunction[..., Any], on: object) -> None:
    """Make the messages that this program publishes wait for a subscriber, if ``on`` has the topics themselves."""
    for topic in listed_topics(on):
        if isinstance(topic, Topic):
            spec_of(topic).subscribers.append(function.queue)
