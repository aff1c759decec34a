"""An HTTP job that calls a service every minute.

    python examples/http_job.py

This program runs both the HTTP worker (normally `tocsin worker http`) and the service. The service
uses the idempotency key to do each run's work once, and the fencing token to reject stale attempts.
"""

import ipaddress
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from tocsin import Client
from tocsin.fencing import FENCING_TOKEN_HEADER, IDEMPOTENCY_KEY_HEADER
from tocsin.workers.http import AddressPolicy, create_http_worker


class Service(BaseHTTPRequestHandler):
    """The job's target. A real service would keep this state in its database."""

    lock = threading.Lock()
    done: dict[str, str] = {}  # responses by idempotency key # noqa: RUF012
    highest_token = 0

    def do_POST(self) -> None:
        key = self.headers[IDEMPOTENCY_KEY_HEADER]
        token = int(self.headers[FENCING_TOKEN_HEADER])
        body = self.rfile.read(int(self.headers["Content-Length"])).decode()
        with Service.lock:
            if token < Service.highest_token:
                self.answer(409, "stale fencing token")
                return
            Service.highest_token = token
            if key not in Service.done:
                print(f"working on {body}", flush=True)
                Service.done[key] = f"done: {body}"
            self.answer(200, Service.done[key])

    def answer(self, status: int, text: str) -> None:
        data = text.encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)

    def log_message(self, format: str, *args: object) -> None:
        pass


def main() -> None:
    service = ThreadingHTTPServer(("127.0.0.1", 0), Service)
    threading.Thread(target=service.serve_forever, daemon=True).start()
    with Client() as client:
        client.apply_job(
            "examples/http",
            every="1m",
            url=f"http://127.0.0.1:{service.server_port}/reports",
            headers={"Content-Type": "text/plain"},
            body="the report of {{run}}",
            request_timeout="10s",
        )
    # The worker blocks private addresses by default, so allow loopback.
    here = AddressPolicy(networks=[ipaddress.ip_network("127.0.0.0/8")])
    create_http_worker(policy=here).run()


if __name__ == "__main__":
    main()
