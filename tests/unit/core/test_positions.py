"""The named positions agree with the classes."""

from raftq_cluster.core import operations, positions
from raftq_cluster.core.outcomes import TaskRow


def test_positions_match_fields():
    actual = {
        f"{cls.__name__}{field}".replace("_", "").upper(): position
        for cls in (*vars(operations).values(), TaskRow)
        if isinstance(cls, type)
        for position, field in enumerate(getattr(cls, "_fields", ()))
    }
    actual |= {name: actual[f"MODIFY{name}"] for name in ("KIND", "HEADER")}
    named = {name: value for name, value in vars(positions).items() if name.isupper()}
    assert named == {name: actual[name.replace("_", "")] for name in named}
