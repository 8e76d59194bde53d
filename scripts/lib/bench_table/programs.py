"""The list of benchmarks: which program, with which arguments, against which listener."""

from dataclasses import dataclass, replace
from enum import Enum


class Listener(Enum):
    """The listener of a fresh node whose address a program gets, if any."""

    NONE = ""
    TEXT = "text"
    HTTP = "http"


@dataclass(frozen=True, slots=True)
class Program:
    """One benchmark, by the name that ``scripts/bench`` takes."""

    name: str
    file: str
    arguments: tuple[str, ...] = ()
    listener: Listener = Listener.NONE
    waiting: int = 0  # tasks that are inserted before the program starts
    nodes: int = 1
    is_long: bool = False  # a long program runs only once, whatever --runs says
    takes_scale: bool = False  # it has the option --scale
    is_portable: bool = False  # it uses only the public API, so --beside runs it with both versions
    takes_beside: bool = False  # it has the option --beside, and compares the versions itself


def with_options(program: Program, scale: float, beside: str | None) -> Program:
    """Return the program with ``--scale`` and ``--beside`` added to its arguments, if it accepts them."""
    arguments = program.arguments
    if program.takes_scale:
        arguments += ("--scale", str(scale))
    if program.takes_beside and beside:
        arguments += ("--beside", beside)
    return replace(program, arguments=arguments)


FILLING = "fill.py"
FILLING_VALUE_BYTES = 64
MANY = 1_000_000
SPREAD = ("--connections", "6")  # two on each of three nodes

PROGRAMS = (
    Program("core", "core_apply.py"),
    Program("text-1", "text_client.py", ("--in-flight", "1"), Listener.TEXT),
    Program("text-64", "text_client.py", ("--in-flight", "64"), Listener.TEXT),
    Program("text-1024", "text_client.py", ("--in-flight", "1024"), Listener.TEXT),
    Program("text-64-full", "text_client.py", ("--in-flight", "64"), Listener.TEXT, MANY),
    Program("text-1024-full", "text_client.py", ("--in-flight", "1024"), Listener.TEXT, MANY),
    Program("http-1", "http_client.py", ("--connections", "1"), Listener.HTTP),
    Program("http-32", "http_client.py", ("--connections", "32"), Listener.HTTP),
    Program(
        "http-batch", "http_client.py", ("--connections", "8", "--batch", "100"), Listener.HTTP
    ),
    Program("http-cpu", "http_cpu.py", is_long=True),
    Program("three-1", "text_client.py", ("--in-flight", "1"), Listener.TEXT, nodes=3),
    Program("three-64", "text_client.py", ("--in-flight", "64", *SPREAD), Listener.TEXT, nodes=3),
    Program(
        "three-1024", "text_client.py", ("--in-flight", "1024", *SPREAD), Listener.TEXT, nodes=3
    ),
    Program(
        "three-64-full",
        "text_client.py",
        ("--in-flight", "64", *SPREAD),
        Listener.TEXT,
        MANY,
        nodes=3,
    ),
    Program(
        "three-1024-full",
        "text_client.py",
        ("--in-flight", "1024", *SPREAD),
        Listener.TEXT,
        MANY,
        nodes=3,
    ),
    Program("three-http-32", "http_client.py", ("--connections", "33"), Listener.HTTP, nodes=3),
    Program(
        "three-http-batch",
        "http_client.py",
        ("--connections", "9", "--batch", "100"),
        Listener.HTTP,
        nodes=3,
    ),
    Program("five-http-32", "http_client.py", ("--connections", "35"), Listener.HTTP, nodes=5),
    Program("round-trips", "round_trips.py", is_long=True, is_portable=True),
    Program("three-failover", "failover.py"),
    Program("five-failover", "failover.py", ("--nodes", "5")),
    Program("many-workers", "many_workers.py"),
    Program("three-paused", "failover.py", ("--pause",)),
    Program("five-paused", "failover.py", ("--nodes", "5", "--pause")),
    Program("large-state", "large_state.py", is_long=True),
    Program("backlog", "peers/backlog.py", ("100000", "16384"), is_long=True, takes_scale=True),
    Program("backlog", "peers/backlog.py", ("1000000", "1024"), is_long=True, takes_scale=True),
    *(
        Program("restart", "restart.py", flags, is_long=True, takes_scale=True, is_portable=True)
        for flags in (
            (),
            ("--keep",),
            ("--backlog", "200000"),
            ("--backlog", "1000000"),
            ("--postgres",),
        )
    ),
    Program("functions", "many_functions.py", is_long=True, takes_scale=True, is_portable=True),
    Program(
        "backlog-restart",
        "peers/backlog.py",
        ("1000000", "1024", "--alone"),
        is_long=True,
        takes_scale=True,
        is_portable=True,
    ),
    Program("backlog-tools", "backlog_tools.py", is_long=True, takes_scale=True, is_portable=True),
    Program("queues", "many_queues.py", is_long=True, takes_scale=True, is_portable=True),
    Program("resize", "resize.py", is_long=True, takes_scale=True, is_portable=True),
    Program("export-import", "export_import.py", is_long=True),
    Program("memory", "task_memory.py", is_long=True),
    Program("parsers", "parsers.py", is_long=True),
    Program("noisy-neighbor", "noisy_neighbor.py", is_long=True),
    Program("large-values", "large_values.py", is_long=True),
    Program("large-results", "large_results.py", is_long=True),
    Program("dense-values", "dense_values.py", is_long=True),
    Program("shards", "shard_cpu.py", is_long=True),
    Program("history", "history.py", is_long=True),
    Program("job-logs", "job_logs.py", is_long=True, takes_scale=True),
    Program("job-writes", "job_writes.py", takes_scale=True),
    # As many cycles are in flight as the other queues have producers.
    Program("postgres", "peers/postgres.py", ("--in-flight", "32", "--runs", "3"), is_long=True),
    Program("postgres-costs", "postgres_costs.py", is_long=True, takes_scale=True),
    Program(
        "jobs",
        "peers/fast_queues.py",
        ("--alone", "--rounds", "1"),
        takes_scale=True,
        is_portable=True,
    ),
    Program("compare", "peers/fast_queues.py", is_long=True, takes_scale=True),
    Program("compare", "peers/typescript.py", is_long=True, takes_scale=True),
    Program("compare", "peers/job_libraries.py", is_long=True, takes_scale=True),
    Program("compare", "peers/rabbitmq.py", is_long=True, takes_scale=True),
    Program("compare", "peers/nats_jetstream.py", is_long=True, takes_scale=True),
    Program("nats", "peers/nats_jetstream.py", is_long=True, takes_scale=True),
    Program("celery", "peers/celery_brokers.py", is_long=True, takes_scale=True),
    Program("workflows", "peers/workflows.py", is_long=True),
    Program("batches", "batch_jobs.py", takes_scale=True),
    Program("tenants", "tenants.py", takes_scale=True, is_portable=True),
    Program("limits", "shared_limits.py", is_long=True, takes_scale=True),
    Program("budgets", "budgets.py", is_long=True, takes_scale=True),
    Program("topics", "topics.py", is_long=True, takes_scale=True),
    Program("progress", "progress.py", is_long=True, takes_scale=True, is_portable=True),
    Program("claim-order", "claim_order.py", is_long=True, takes_scale=True, takes_beside=True),
    Program("updates", "workflow_updates.py", is_long=True, takes_scale=True, is_portable=True),
    Program("map", "workflow_map.py", is_long=True, takes_scale=True, is_portable=True),
    Program("replays", "workflow_replays.py", is_long=True, takes_scale=True, is_portable=True),
    Program("workflow-list", "workflow_list.py", is_long=True, takes_scale=True),
    Program(
        "workflow-costs", "workflow_costs.py", is_long=True, takes_scale=True, is_portable=True
    ),
    Program("sizing", "sizing.py", is_long=True, takes_scale=True),
)
