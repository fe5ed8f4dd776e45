"""Writes files of a restic repository that restic's commands cannot. Both commands read `restic cat masterkey` from standard input.

    restic_files.py key REPOSITORY PASSWORD     replaces the keys with one that opens at once, instead of in half a second
    restic_files.py lock FOLDER exclusive|shared     writes the lock of another machine, and prints its name

The format is in restic's doc/design.rst.
"""

import base64
import hashlib
import json
import os
import subprocess
import sys
from datetime import UTC, datetime
from pathlib import Path


def aes_ctr(key: bytes, counter: bytes, data: bytes) -> bytes:
    command = ["openssl", "enc", f"-aes-{len(key) * 8}-ctr", "-K", key.hex(), "-iv", counter.hex()]
    return subprocess.run(command, input=data, stdout=subprocess.PIPE, check=True).stdout


def encrypt(key: bytes, data: bytes) -> bytes:
    """AES-256 in counter mode, with Poly1305-AES. `key` has 32 bytes for the first, and then k and r for the second."""
    nonce = os.urandom(16)
    ciphertext = aes_ctr(key[:32], nonce, data)
    r = int.from_bytes(key[48:], "little") & 0x0FFFFFFC0FFFFFFC0FFFFFFC0FFFFFFF
    mac = 0
    for start in range(0, len(ciphertext), 16):
        mac = (mac + int.from_bytes(ciphertext[start : start + 16] + b"\1", "little")) * r % (2**130 - 5)
    mac += int.from_bytes(aes_ctr(key[32:48], nonce, bytes(16)), "little")
    return nonce + ciphertext + (mac % 2**128).to_bytes(16, "little")


def save(folder: Path, content: bytes) -> str:
    name = hashlib.sha256(content).hexdigest()
    (folder / name).write_bytes(content)
    return name


verb, place, argument = sys.argv[1:]
master = json.load(sys.stdin)
now = datetime.now(UTC).isoformat()
if verb == "key":
    salt = os.urandom(64)
    derived = hashlib.scrypt(argument.encode(), salt=salt, n=16, r=1, p=1, dklen=64)
    data = encrypt(derived, json.dumps(master).encode())
    encoded = {"salt": base64.b64encode(salt).decode(), "data": base64.b64encode(data).decode()}
    for old in Path(place, "keys").iterdir():
        old.unlink()
    save(Path(place, "keys"), json.dumps({"created": now, "kdf": "scrypt", "N": 16, "r": 1, "p": 1, **encoded}).encode())
else:
    key = b"".join(base64.b64decode(part) for part in [master["encrypt"], master["mac"]["k"], master["mac"]["r"]])
    lock = {"time": now, "exclusive": argument == "exclusive", "hostname": "elsewhere", "pid": 4321}
    print(save(Path(place), encrypt(key, json.dumps(lock).encode())))
