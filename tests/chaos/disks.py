"""Small disks: a tmpfs for each node, which can be filled and emptied while the node runs.

A disk is filled by writing a ballast file next to the node's data directory. Without the privilege to mount, a node
gets an ordinary directory, and the faults that fill disks are skipped.

A tmpfs uses memory, so the disk of a removed node is archived and unmounted. If a run is killed, the next run unmounts
its disks.
"""

import errno
import os
import shutil
import subprocess
import tarfile
from pathlib import Path
from typing import Final

DISK_BYTES: Final = 192 << 20  # enough for several log segments of 16 MiB and a snapshot
# The nodes' ``--min-disk-free-bytes``. It is large enough for a node to refuse inserts before its disk is full.
MIN_FREE_BYTES: Final = 48 << 20
_CHUNK_BYTES: Final = 1 << 20
_NAME: Final = "raftq-chaos-"


def remove_leftovers() -> None:
    """Unmount the disks that killed runs have left behind. The empty mount points remain."""
    for line in Path("/proc/mounts").read_text().splitlines() if os.geteuid() == 0 else ():
        name, mount, *_ = line.split()
        process = name.removeprefix(_NAME)
        if name.startswith(_NAME) and process.isdigit() and not Path("/proc", process).exists():
            path = mount.encode().decode("unicode_escape")  # /proc/mounts escapes a space as \040
            subprocess.run(["umount", "--lazy", path], check=False, capture_output=True)


def can_mount(folder: Path) -> bool:
    """Return whether this process can mount a tmpfs in ``folder``."""
    probe = Disk(folder / "trial-disk", folder / "trial", is_mounted=True)
    try:
        probe.open()
    except (OSError, subprocess.CalledProcessError):
        return False
    finally:
        probe.close()
    return True


class Disk:
    """A node's disk. ``data_dir`` is a symlink to a directory in ``mount``, which is a tmpfs if ``is_mounted``."""

    def __init__(self, mount: Path, data_dir: Path, *, is_mounted: bool) -> None:
        self._mount = mount
        self._ballast = mount / "ballast"
        self.data_dir = data_dir
        self.is_mounted = is_mounted
        self.is_archived = False

    def open(self) -> None:
        """Create the data directory, and mount the tmpfs if the disk has one.

        Raises:
            OSError, subprocess.CalledProcessError: the mount has failed.
        """
        self._mount.mkdir(parents=True)
        if self.is_mounted:
            options = f"size={DISK_BYTES},mode=0700"
            # Put the pid in the mount's name, so that ``remove_leftovers`` can recognize the disks of a killed run.
            name = f"{_NAME}{os.getpid()}"
            command = ["mount", "-t", "tmpfs", "-o", options, name, str(self._mount)]
            subprocess.run(command, check=True, capture_output=True)
        (self._mount / "data").mkdir()
        self.data_dir.symlink_to(self._mount / "data")

    def close(self) -> None:
        """Unmount the disk, and delete its files."""
        if self.is_mounted and os.path.ismount(self._mount):
            subprocess.run(["umount", "--lazy", str(self._mount)], check=False, capture_output=True)
        shutil.rmtree(self._mount, ignore_errors=True)
        self.data_dir.unlink(missing_ok=True)

    def save_copy(self) -> None:
        """Copy the node's files to an ordinary directory for debugging. Call this before ``close``."""
        if not self.is_archived:
            shutil.copytree(self._mount / "data", self._copy_path(), dirs_exist_ok=True)

    def archive(self) -> None:
        """Save the node's files as a tar archive, and close the disk.

        Raises:
            OSError: the archive could not be written. The disk then stays open.
        """
        archive = self._copy_path(".tar.gz")
        try:
            with tarfile.open(archive, "w:gz", compresslevel=1) as file:
                file.add(self._mount / "data", self._copy_path().name)
        except OSError:
            archive.unlink(missing_ok=True)
            raise
        self.is_archived = True
        self.close()

    def _copy_path(self, suffix: str = "") -> Path:
        return self.data_dir.with_name(f"{self.data_dir.name}-data{suffix}")

    def usage(self) -> tuple[int, int]:
        """Return the used and the free bytes."""
        _, used, free = shutil.disk_usage(self._mount)
        return used, free

    def resize(self, size_bytes: int) -> None:
        """Resize the tmpfs. ``size_bytes`` must be at least the space in use."""
        command = ["mount", "-o", f"remount,size={size_bytes}", str(self._mount)]
        subprocess.run(command, check=True, capture_output=True)

    def fill(self, left_bytes: int = 0) -> None:
        """Fill the disk by growing a filler file (the ballast), until at most ``left_bytes`` are free."""
        free = shutil.disk_usage(self._mount).free - left_bytes
        try:
            with self._ballast.open("ab", buffering=0) as file:
                while free > 0:
                    free -= file.write(bytes(min(_CHUNK_BYTES, free)))
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise

    def remove_ballast(self) -> None:
        """Free the space that ``fill`` has used."""
        self._ballast.unlink(missing_ok=True)
