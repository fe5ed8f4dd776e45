"""Counts in two files of a directory: first through a mapping, then with write(2). At any instant they differ by at most one."""

import mmap
import os
import sys
import time


def main(directory: str) -> None:
    mapped = os.open(f"{directory}/mapped", os.O_RDWR | os.O_CREAT)
    written = os.open(f"{directory}/written", os.O_RDWR | os.O_CREAT)
    os.ftruncate(mapped, 8)
    memory = mmap.mmap(mapped, 8)
    for count in range(10_000_000, 10_050_000):
        memory[:] = b"%d" % count
        os.pwrite(written, b"%d" % count, 0)
        time.sleep(0.02)


if __name__ == "__main__":
    main(sys.argv[1])
