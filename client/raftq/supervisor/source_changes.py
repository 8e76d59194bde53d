"""Detect changes to the source files that this process has loaded, for ``raftq work --reload``."""

import sys
import sysconfig
import time
import traceback
from pathlib import Path


class SourceWatcher:
    """The source files of all loaded modules, without those of Python and of installed packages."""

    def __init__(self) -> None:
        self._began_ns = time.time_ns()
        self._mtimes_ns: dict[str, int] = {}
        self._traceback_files: set[str] = set()
        # "data" is the whole prefix, such as the virtualenv's directory, which may also contain the user's sources.
        paths = sysconfig.get_paths()
        self._library_directories = tuple(f"{paths[name]}/" for name in paths.keys() - {"data"})

    def add_traceback_files(self, error: BaseException) -> None:
        """Also watch the files in an error's traceback, because a module that failed to import is not loaded."""
        cause: BaseException | None = error
        seen_ids = set()  # ``raise error from error`` makes a cycle
        while cause is not None and id(cause) not in seen_ids:
            seen_ids.add(id(cause))
            self._traceback_files |= {
                frame.filename for frame in traceback.extract_tb(cause.__traceback__)
            }
            if isinstance(cause, SyntaxError) and cause.filename:
                self._traceback_files.add(cause.filename)
            cause = cause.__cause__ or cause.__context__

    def have_changed(self) -> bool:
        """Return whether any watched file has been modified since it was loaded."""
        return any(self._has_changed(path) for path in self._files())

    def _files(self) -> set[str]:
        # Look into ``__dict__``, because reading an attribute can make a lazy module import something.
        loaded = {
            getattr(module, "__dict__", {}).get("__file__") for module in [*sys.modules.values()]
        }
        return {
            path
            for path in loaded | self._traceback_files
            if path and not path.startswith(self._library_directories)
        }

    def _has_changed(self, path: str) -> bool:
        try:
            changed_ns = Path(path).stat().st_mtime_ns
        except OSError:  # some editors remove a file briefly while they save it
            return False
        # A file that was modified since the start may be newer than the loaded code. One that is dated in the future
        # does not count, because each new process would then restart at once.
        if path not in self._mtimes_ns and self._began_ns < changed_ns < time.time_ns():
            return True
        return self._mtimes_ns.setdefault(path, changed_ns) != changed_ns
