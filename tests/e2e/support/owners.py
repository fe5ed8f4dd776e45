"""Asks a lab's first segment, by ARP, which hosts have an address.

owners.py LAB.JSON ADDRESS          prints their names
owners.py LAB.JSON ADDRESS SECONDS  prints the longest time without an owner and with several, in ms
"""

import json
import socket
import sys
import time

ROUND = 0.1


def ask(wire: socket.socket, address: str, wait: float) -> set[str]:
    """A lab host's MAC address ends with its IP. The sender's IP is 0.0.0.0, so that no cache changes."""
    mac, target = wire.getsockname()[4], socket.inet_aton(address)
    wire.send(b"\xff" * 6 + mac + bytes.fromhex("0806 0001 0800 06 04 0001") + mac + bytes(10) + target)
    found, end = set(), time.monotonic() + wait
    while (left := end - time.monotonic()) > 0:
        wire.settimeout(left)
        try:
            frame = wire.recv(100)
        except TimeoutError:
            break
        if frame[20:22] == b"\0\2" and frame[28:32] == target:
            found.add(socket.inet_ntoa(frame[24:28]))
    return found


def main() -> None:
    with open(sys.argv[1], encoding="utf-8") as file:
        lab = json.load(file)
    wire = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
    wire.bind((f"cvl{lab['id']}", 0x0806))
    if len(sys.argv) == 3:
        found = ask(wire, sys.argv[2], 3 * ROUND)
        print(*(host["name"] for host in lab["hosts"] if host["address"] in found))
        return
    longest, state, since = {0: 0.0, 1: 0.0, 2: 0.0}, 1, time.monotonic()
    end = since + float(sys.argv[3])
    while (began := time.monotonic()) < end:
        count = min(len(ask(wire, sys.argv[2], ROUND)), 2)
        if count != state:
            state, since = count, began
        longest[state] = max(longest[state], time.monotonic() - since)
    print(round(longest[0] * 1000), round(longest[2] * 1000))


main()
