"""Check at import that a topic has named fields, and that its subscribers need no others."""

from collections.abc import Callable
from inspect import Parameter
from typing import Any

from raftq.jobs.config import listed_topics
from raftq.jobs.definition import spec_of
from raftq.jobs.functions import JobFunction
from raftq.jobs.topics.topic import Topic
from raftq.worker.calls.signatures import signature_of


def check_topic(function: Callable[..., Any]) -> None:
    """Raise TypeError unless ``function`` can declare a topic."""
    if isinstance(function, type | JobFunction) or not hasattr(function, "__name__"):
        raise TypeError("@app.topic takes no options, and decorates a plain function")
    _check_names_fields(function, f"the topic {function.__name__}")


def check_subscriber(function: JobFunction[..., Any], on: object) -> None:
    """Note the declarations of a function's topics. Raise TypeError if it needs a field that one of them lacks."""
    if on:
        _check_names_fields(function.function, f"the subscriber {function.queue}")
    for topic in listed_topics(on):
        if isinstance(topic, Topic):
            spec_of(function).topics[topic.queue] = topic
            fields = signature_of(topic.function).parameters
            if lacking := set(spec_of(function).arguments.required).difference(fields):
                raise TypeError(
                    f"{function.queue} needs {min(lacking)}, but a message of {topic.queue} has"
                    f" {', '.join(fields) or 'no fields'}: rename the parameter, or give it a default"
                )


def _check_names_fields(function: Callable[..., Any], what: str) -> None:
    for parameter in signature_of(function).parameters.values():
        if parameter.kind in (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD):
            raise TypeError(f"{what} cannot have {parameter}: name each field")
