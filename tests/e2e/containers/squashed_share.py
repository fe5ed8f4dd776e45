"""Mounts a FUSE file system that only user 1000 may enter, like NFS with root_squash. Every name in it is a directory."""

import ctypes
import errno
import os
import signal
import struct
import sys

LOOKUP, FORGET, GETATTR, STATFS, INIT, ACCESS, INTERRUPT, BATCH_FORGET = 1, 2, 3, 17, 26, 34, 36, 42
OWNER = 1000


def attributes(inode):
    return struct.pack("Q52x4I12x", inode, 0o40700, 2, OWNER, OWNER)


def answer(operation, inode, uid):
    if operation in (LOOKUP, ACCESS) and uid != OWNER:
        return errno.EACCES, b""
    bodies = {
        INIT: struct.pack("2I12xI40x", 7, 26, 4096),
        LOOKUP: struct.pack("Q32x", inode + 1) + attributes(inode + 1),
        GETATTR: bytes(16) + attributes(inode),
        STATFS: bytes(80),
        ACCESS: b"",
    }
    return (0, bodies[operation]) if operation in bodies else (errno.ENOSYS, b"")


signal.alarm(300)
device = os.open("/dev/fuse", os.O_RDWR)
options = f"fd={device},rootmode=40000,user_id=0,group_id=0,allow_other"
os.makedirs(sys.argv[1], exist_ok=True)
assert ctypes.CDLL(None).mount(b"squashed", sys.argv[1].encode(), b"fuse", 0, options.encode()) == 0
while True:
    try:
        operation, request, inode, uid = struct.unpack_from("4xIQQI", os.read(device, 1 << 20))
    except OSError:  # unmounted
        break
    if operation not in (FORGET, INTERRUPT, BATCH_FORGET):
        error, body = answer(operation, inode, uid)
        os.write(device, struct.pack("IiQ", 16 + len(body), -error, request) + body)
