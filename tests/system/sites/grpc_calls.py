"""A gRPC server, and clients that call it through the sites of grpc.rs. Messages are plain bytes."""

import queue
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
from grpc import StatusCode

PATIENCE_SECONDS = 60
target, tls_target, plain_ingress, tls_ingress, token = sys.argv[1:]
ended_calls = queue.Queue()


def echo(request, context):
    context.set_trailing_metadata([("note", dict(context.invocation_metadata()).get("note", ""))])
    return request


def count(request, _context):
    return (b"%d" % n for n in range(int(request)))


def fail(request, context):
    yield from count(request, context)
    context.abort(StatusCode.FAILED_PRECONDITION, "100 % geöffnet")


def hang(request, context):
    ended = threading.Event()
    if context.add_callback(ended.set):
        yield b"started"
        ended.wait()


def watch(request, context):
    context.add_callback(lambda: ended_calls.put(request))
    return hang(request, context)


def start_server():
    methods = {
        "Echo": grpc.unary_unary_rpc_method_handler(echo),
        "Count": grpc.unary_stream_rpc_method_handler(count),
        "Join": grpc.stream_unary_rpc_method_handler(lambda requests, _: b"".join(requests)),
        "Chat": grpc.stream_stream_rpc_method_handler(lambda requests, _: requests),
        "Fail": grpc.unary_stream_rpc_method_handler(fail),
        "Hang": grpc.unary_stream_rpc_method_handler(hang),
        "Watch": grpc.unary_stream_rpc_method_handler(watch),
    }
    server = grpc.server(ThreadPoolExecutor(200), [grpc.method_handlers_generic_handler("Test", methods)])
    server.add_insecure_port(target)
    pair = Path("target.key").read_bytes(), Path("target.pem").read_bytes()
    server.add_secure_port(tls_target, grpc.ssl_server_credentials([pair]))
    server.start()
    return server


def connect(site, tls=True):
    host = f"{site}.example.localhost"
    if not tls:
        return grpc.insecure_channel(plain_ingress, [("grpc.default_authority", host)])
    trusted = grpc.ssl_channel_credentials(Path("web.pem").read_bytes())
    return grpc.secure_channel(tls_ingress, trusted, [("grpc.ssl_target_name_override", host)])


def stream(channel, method, request=b"1", timeout=PATIENCE_SECONDS, **options):
    return channel.unary_stream(f"/Test/{method}")(request, timeout, **options)


def expect_error(call, code, text=""):
    try:
        list(call)
    except grpc.RpcError:
        pass
    assert call.code() == code and text in call.details(), call


def check_calls(channel):
    large = bytes(range(256)) * 4096
    response, call = channel.unary_unary("/Test/Echo").with_call(large, PATIENCE_SECONDS, [("note", "kept")])
    assert response == large and ("note", "kept") in call.trailing_metadata()
    numbers = list(count(1000, None))
    assert list(stream(channel, "Count", b"1000")) == numbers
    assert channel.stream_unary("/Test/Join")(iter(numbers), PATIENCE_SECONDS) == b"".join(numbers)

    # Each message waits for the response to the previous one, so that buffering would block the call.
    requests = queue.Queue()
    responses = channel.stream_stream("/Test/Chat")(iter(requests.get, None), PATIENCE_SECONDS)
    for number in numbers[:100]:
        requests.put(number)
        assert next(responses) == number
    requests.put(None)
    assert not list(responses)

    for messages in b"0", b"3":
        expect_error(stream(channel, "Fail", messages), StatusCode.FAILED_PRECONDITION, "100 % geöffnet")
    expect_error(stream(channel, "Unknown"), StatusCode.UNIMPLEMENTED)
    expect_error(stream(channel, "Hang", timeout=0.2), StatusCode.DEADLINE_EXCEEDED)


def check_cancellation():
    """Uses more calls than one connection to a target carries."""
    channels = [connect("api"), connect("api", tls=False)]
    calls = [stream(channel, "Watch", timeout=2 * PATIENCE_SECONDS) for channel in channels * 60]
    assert all(next(call) == b"started" for call in calls)
    for call in calls:
        call.cancel()
        ended_calls.get(timeout=PATIENCE_SECONDS)


def check_refusals():
    for site, code, text in [
        ("private", StatusCode.UNAUTHENTICATED, "token"),
        ("denied", StatusCode.PERMISSION_DENIED, "not_allowed"),
        ("closed", StatusCode.UNAVAILABLE, "refused"),
        ("unknown", StatusCode.UNAVAILABLE, "no site for unknown.example.localhost"),
        ("http1", StatusCode.UNAVAILABLE, "does not speak HTTP/2, which gRPC requires"),
    ]:
        with connect(site) as channel:
            expect_error(stream(channel, "Count"), code, text)
    with connect("private") as channel:
        assert list(stream(channel, "Count", metadata=[("authorization", f"Bearer {token}")])) == [b"0"]


server = start_server()
try:
    check_calls(connect("api", tls=False))
    check_calls(connect("encrypted"))
    check_cancellation()
    check_refusals()
finally:
    server.stop(0).wait()
