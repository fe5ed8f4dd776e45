"""Long-lived flows for peer-probes.sh.

flows.py serve NAME        answers each TCP or UDP message on port 7000 with its name
flows.py tcp|udp IP PAUSE  keeps one socket, sends a message after each pause, and prints each answer or error
"""

import socket
import socketserver
import sys
import threading
import time

PORT = 7000


class Stream(socketserver.BaseRequestHandler):
    def handle(self) -> None:
        try:
            while self.request.recv(1):
                self.request.sendall(sys.argv[2].encode())
        except ConnectionResetError:
            print("reset", flush=True)


def serve() -> None:
    threading.Thread(target=socketserver.ThreadingTCPServer(("", PORT), Stream).serve_forever).start()
    with socket.socket(type=socket.SOCK_DGRAM) as server:
        server.bind(("", PORT))
        while True:
            server.sendto(sys.argv[2].encode(), server.recvfrom(1)[1])


def talk(is_udp: bool, ip: str, pause: float) -> None:
    with socket.socket(type=socket.SOCK_DGRAM if is_udp else socket.SOCK_STREAM) as client:
        client.connect((ip, PORT))
        client.send(b"?")
        while True:
            client.settimeout(pause)
            try:
                print(client.recv(100).decode(), flush=True)
            except TimeoutError:
                client.send(b"?")
            except OSError as error:
                print(error.strerror, flush=True)
                if not is_udp:
                    return
                time.sleep(pause)


if sys.argv[1] == "serve":
    serve()
else:
    talk(sys.argv[1] == "udp", sys.argv[2], float(sys.argv[3]))
