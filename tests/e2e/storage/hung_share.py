"""hung_share.py MOUNT-POINT FLAG-FILE: a FUSE file system that takes requests and answers none, so that not even SIGKILL ends their callers.

It creates FLAG-FILE once it is mounted, adds a line for each request, and exits when that file is deleted.
"""

import ctypes
import os
import select
import struct
import sys
from pathlib import Path

INIT = 26
flag = Path(sys.argv[2])
device = os.open("/dev/fuse", os.O_RDWR)
options = f"fd={device},rootmode=40000,user_id=0,group_id=0,allow_other"
if ctypes.CDLL(None, use_errno=True).mount(b"hung", sys.argv[1].encode(), b"fuse", 0, options.encode()) != 0:
    sys.exit(os.strerror(ctypes.get_errno()))
with flag.open("w", buffering=1) as log:
    while flag.exists():
        if select.select([device], [], [], 0.2)[0]:
            _, opcode, unique = struct.unpack_from("=IIQ", os.read(device, 1 << 20))
            if opcode == INIT:
                os.write(device, struct.pack("=IiQIIIIHHI", 40, 0, unique, 7, 22, 0, 0, 0, 0, 4096))
            else:
                print(opcode, file=log)
