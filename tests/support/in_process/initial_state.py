"""Write a machine's state into an empty store, so that a backend starts from it, and continues at its log index."""

from contextlib import closing
from random import Random
from uuid import uuid4

from raftq_cluster.backends.postgres import connections, snapshots
from raftq_cluster.backends.postgres.log_connection import Position
from raftq_cluster.backends.raft.membership.forced_recovery import read_survivor, write_new_cluster
from raftq_cluster.core.machine import Machine
from tests.support.virtual.disk import VirtualDisk
from tests.support.virtual.raft_node import DIRECTORY, RaftNode


async def write_to_disk(disk: VirtualDisk, node_id: str, machine: Machine) -> None:
    """Write the data directory of a cluster with one node. Its term equals its log index."""
    young = await RaftNode(VirtualDisk(), node_id=node_id).start()
    await young.backend.stop()
    survivor = read_survivor(young.disk, DIRECTORY)
    survivor.state.machine, survivor.state.index = machine, machine.index
    write_new_cluster(disk, DIRECTORY, survivor._replace(term=machine.index), Random(1))


async def write_to_database(database: connections.Database, machine: Machine) -> None:
    position = Position(machine.index, uuid4())
    with closing(await connections.connect(database)) as connection:
        await snapshots.store(
            connection, database.schema, machine.snapshot(), machine.rules, position
        )
