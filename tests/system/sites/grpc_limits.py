"""gRPC servers with limits at `target`, and clients that call them through a relay at `front`."""

import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc

PATIENCE_SECONDS = 60
target, front, authority = sys.argv[1:]
may_read = threading.Event()


def watch(request, _context):
    yield request
    may_read.wait()


def read_late(requests, _context):
    may_read.wait()
    return b"%d" % sum(map(len, requests))


def serve(address, *options):
    methods = {
        "Echo": grpc.unary_unary_rpc_method_handler(lambda request, _: request),
        "Watch": grpc.unary_stream_rpc_method_handler(watch),
        "ReadLate": grpc.stream_unary_rpc_method_handler(read_late),
    }
    handlers = [grpc.method_handlers_generic_handler("Test", methods)]
    server = grpc.server(ThreadPoolExecutor(100), handlers, options=[("grpc.http2.bdp_probe", 0), *options])
    server.add_insecure_port(address)
    server.start()
    return server


def connect():
    return grpc.insecure_channel(front, [("grpc.default_authority", authority), ("grpc.enable_retries", 0)])


def echo(channel, message):
    assert channel.unary_unary("/Test/Echo")(message, PATIENCE_SECONDS) == message


def check_stream_limit(channel):
    calls = [channel.unary_stream("/Test/Watch")(b"x", PATIENCE_SECONDS) for _ in range(25)]
    assert all(next(call) == b"x" for call in calls)
    for call in calls:
        call.cancel()


def upload(channel, message, count, enough):
    """Returns the call when the client has sent `enough` messages."""
    sent = threading.Semaphore(0)

    def messages():
        for _ in range(count):
            sent.release()
            yield message

    # The call has no deadline, because its duration depends on the machine. Each message has one.
    call = channel.stream_unary("/Test/ReadLate").future(messages())
    for _ in range(enough + 1):
        assert sent.acquire(timeout=PATIENCE_SECONDS), call
    return call


def check_unread_uploads(channel):
    small = upload(channel, b"x", 25_000, 24_999)
    large = [upload(channel, bytes(1 << 16), 20, 3) for _ in range(32)]
    echo(channel, b"x")
    may_read.set()
    assert small.result() == b"25000"
    assert all(call.result() == b"%d" % (20 << 16) for call in large)


def check_goaway(channel, directory):
    """nginx ends each connection after 10 requests, and ignores those that are on their way."""
    paths = "".join(f"{name}_temp_path {name};" for name in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    Path(directory, "nginx.conf").write_text(
        f"daemon off; master_process off; pid pid; events {{}} http {{ access_log off; {paths} server {{"
        f"listen {target} http2; keepalive_requests 10; location / {{ grpc_pass unix:{directory}/grpc; }} }} }}"
    )
    with subprocess.Popen(["/usr/sbin/nginx", "-e", "stderr", "-c", "nginx.conf", "-p", directory]) as nginx:
        try:
            while nginx.poll() is None and not Path(directory, "pid").exists():
                time.sleep(0.01)
            with ThreadPoolExecutor(16) as clients:
                list(clients.map(lambda number: echo(channel, b"%d" % number * (number % 4 * 10_000)), range(300)))
        finally:
            nginx.terminate()


with connect() as shared, tempfile.TemporaryDirectory() as files:
    server = serve(target, ("grpc.max_concurrent_streams", 10))
    try:
        check_stream_limit(shared)
        check_unread_uploads(shared)
        server.stop(1).wait()
        server = serve(f"unix:{files}/grpc")
        check_goaway(shared, files)
    finally:
        may_read.set()
        server.stop(0).wait()
