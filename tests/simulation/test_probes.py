"""``LogModel`` detects synced entries that are missing from the log after a restart."""

from dataclasses import dataclass

from tests.simulation.probes import LogModel


@dataclass
class RecoveredLog:
    """A recovered log. ``terms`` holds the term of each entry after ``base_index``."""

    base_index: int
    terms: tuple[int, ...]

    @property
    def last_index(self) -> int:
        return self.base_index + len(self.terms)

    def term_at(self, index: int) -> int:
        return self.terms[index - self.base_index - 1]


def three_synced_and_one_not() -> LogModel:
    written = LogModel()
    for index in (1, 2, 3):
        written.append(index, 1)
    written.begin_sync()
    written.append(4, 1)
    written.end_sync(None)
    return written


def test_first_lost_index_allows_missing_unsynced_entry() -> None:
    assert three_synced_and_one_not().first_lost_index(RecoveredLog(0, (1, 1, 1))) == 0
    assert three_synced_and_one_not().first_lost_index(RecoveredLog(0, (1, 1, 1, 1))) == 0


def test_first_lost_index_reports_missing_or_changed_synced_entry() -> None:
    assert three_synced_and_one_not().first_lost_index(RecoveredLog(0, (1, 1))) == 3
    assert three_synced_and_one_not().first_lost_index(RecoveredLog(0, (1, 2, 1))) == 2


def test_first_lost_index_allows_entries_covered_by_snapshot() -> None:
    assert three_synced_and_one_not().first_lost_index(RecoveredLog(3, ())) == 0
    assert three_synced_and_one_not().first_lost_index(RecoveredLog(2, ())) == 3
