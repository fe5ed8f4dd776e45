"""A forward proxy on port 3128 that alone can reach *.test, and a webhook on port 8443. usage: forward_proxy.py CERT KEY"""

import http.server
import json
import select
import socket
import ssl
import sys
import threading


class Handler(http.server.BaseHTTPRequestHandler):
    def body(self):
        return self.rfile.read(int(self.headers.get("Content-Length", 0)))

    def respond(self, text):
        self.send_response(200)
        self.send_header("Content-Length", str(len(text)))
        self.end_headers()
        self.wfile.write(text.encode())


class Webhook(Handler):
    def do_POST(self):
        review = json.loads(self.body())
        request = review.pop("request")
        warning = f"{self.headers['Host']} saw rules={request['object']['rules']}"
        self.respond(json.dumps({**review, "response": {"uid": request["uid"], "allowed": True, "warnings": [warning]}}))


class Proxy(Handler):
    def do_GET(self):
        self.respond("<ListBucketResult></ListBucketResult>")

    def do_POST(self):
        self.body()
        self.respond('{"status": "success", "data": []}')

    def do_CONNECT(self):
        if self.path.startswith("192.0.2.1:"):
            return self.send_error(403)
        self.send_response(200)
        self.end_headers()
        if ".test:" not in self.path:
            return None
        with socket.create_connection(("127.0.0.1", 8443)) as backend:
            peers = {self.connection: backend, backend: self.connection}
            while True:
                source = select.select(peers, [], [])[0][0]
                if not (data := source.recv(65536)):
                    return
                peers[source].sendall(data)


webhook = http.server.ThreadingHTTPServer(("0.0.0.0", 8443), Webhook)
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain(*sys.argv[1:])
webhook.socket = context.wrap_socket(webhook.socket, server_side=True, do_handshake_on_connect=False)
threading.Thread(target=webhook.serve_forever, daemon=True).start()
http.server.ThreadingHTTPServer(("127.0.0.1", 3128), Proxy).serve_forever()
