// Replaces the C library's sync_file_range with fdatasync, in the whole program. Only sled calls it.
//
// sled takes a write to be durable once sync_file_range has returned: it records that in later segments, and overwrites the segments that
// the write replaces. But that call flushes neither the drive's cache nor the file's metadata, so a power failure could keep the later
// writes and lose the first. A sync of our own comes too late: one batch spans several segments, and sled also moves pages on a thread of
// its own.
#include <stdint.h>
#include <unistd.h>

int sync_file_range(int file, int64_t offset, int64_t bytes, unsigned flags) {
    (void)offset;
    (void)bytes;
    (void)flags;
    return fdatasync(file);
}
