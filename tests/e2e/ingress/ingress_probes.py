"""ingress_probes.py VERB ARGUMENT...: backends and clients for ingress-proxy.sh that curl cannot play."""

import concurrent.futures
import http.server
import socket
import sys
import time


class Backend(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        if self.path == "/hang":
            time.sleep(60)
        elif self.headers["Upgrade"] == "websocket":
            self.wfile.write(b"HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n")
            self.wfile.write(self.rfile.readline().upper())
        self.close_connection = True

    def do_POST(self):
        self.rfile.read()


def backend():
    """HTTP on port 18080 and gRPC on 18081."""
    import grpc

    echo = {"Upper": grpc.stream_stream_rpc_method_handler(lambda requests, _: (it.upper() for it in requests))}
    server = grpc.server(concurrent.futures.ThreadPoolExecutor(2), [grpc.method_handlers_generic_handler("Echo", echo)])
    server.add_insecure_port("0.0.0.0:18081")
    server.start()
    http.server.ThreadingHTTPServer(("0.0.0.0", 18080), Backend).serve_forever()


def grpc_call(address, host, ca):
    import grpc

    with open(ca, "rb") as file:
        credentials = grpc.ssl_channel_credentials(file.read())
    options = [("grpc.ssl_target_name_override", host), ("grpc.enable_http_proxy", 0)]
    with grpc.secure_channel(f"{address}:443", credentials, options) as channel:
        print(*(it.decode() for it in channel.stream_stream("/Echo/Upper")(iter([b"one", b"two"]), timeout=20)))


def raw(address, *parts):
    """Sends each part after the response to the one before, and prints the first line of each response."""
    with socket.create_connection((address, 80), timeout=60) as connection:
        for part in parts:
            connection.sendall(part.encode().decode("unicode_escape").encode())
            print(connection.recv(4096).decode().split("\r\n")[0].strip() or "closed")


{"backend": backend, "grpc": grpc_call, "raw": raw}[sys.argv[1]](*sys.argv[2:])
