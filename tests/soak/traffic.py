"""Clients that check each byte, and record each attempt."""

import http.client
import os
import socket
import subprocess
import threading
import time
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import NamedTuple

from configs import AGENTS, PERSON, PERSON_PORT, PROXIES, TOKEN, USERS
from network import ADDRESSES

# Much shorter than the faults, so that a client which waits for their end fails.
TIMEOUT_S = 12
# A lost packet is no failure, so a UDP client repeats its request each second.
UDP_TRIES = 6
# No config file, so that the test does not depend on the account that runs it.
SSH = [
    *("ssh", "-F/dev/null", "-issh-key", "-oBatchMode=yes", "-oLogLevel=error", f"-p{USERS['alice'] + 1}"),
    *("-oStrictHostKeyChecking=no", "-oUserKnownHostsFile=/dev/null", "root@127.0.0.1", "cat"),
]


class Corrupted(Exception):
    """Bytes arrived that were not sent, or too few looked complete."""


class Admitted(Exception):
    """A client got in that never had the right."""


class Attempt(NamedTuple):
    began: float
    ended: float
    error: Exception | None


@dataclass
class Client:
    name: str
    # The hosts, processes and rights without which it cannot work.
    needs: set[str]
    attempt: Callable[[], None]
    pause_s: float = 1
    # Whether it uses one resumable stream for all attempts.
    is_resumable: bool = False
    # Whether an attempt succeeds by being refused.
    expects_refusal: bool = False
    attempts: list[Attempt] = field(default_factory=list)

    def may_use(self, hosts):
        """Any client's path can lead through any proxy, and a site with a pattern leads to any agent that matches."""
        is_for_pattern = not self.needs & AGENTS.keys()
        return any(host in PROXIES or host in self.needs or (is_for_pattern and host.startswith("web-")) for host in hosts)

    def run(self, is_wanted):
        while is_wanted.wait():
            began, error = time.monotonic(), None
            try:
                self.attempt()
            except (OSError, http.client.HTTPException, subprocess.TimeoutExpired, Corrupted, Admitted) as raised:
                error = raised
            self.attempts.append(Attempt(began, time.monotonic(), error))
            time.sleep(self.pause_s)

    def has_succeeded_since(self, moment):
        return any(attempt.began > moment and not attempt.error for attempt in self.attempts[-1:])


def compare(received, sent):
    if received != sent:
        raise Corrupted(f"received {len(received)} bytes that differ from the {len(sent)} sent")


def request(proxy, site, method, path, body=None):
    with closing(http.client.HTTPConnection(ADDRESSES[proxy], timeout=TIMEOUT_S)) as connection:
        connection.request(method, path, body, {"Host": site} | ({"X-Mesh-Token": TOKEN} if "private" in site else {}))
        response = connection.getresponse()
        content = response.read()
    if response.status >= 300:
        raise OSError(f"{response.status} {response.getheader('X-Mesh-Error')} {response.getheader('X-Mesh-Trace')}")
    return content


def download(proxy, site, name="small"):
    compare(request(proxy, site, "GET", f"/{name}"), Path("www", name).read_bytes())


def upload(proxy):
    body, name = os.urandom(50_000), os.urandom(8).hex()
    request(proxy, "any.test", "PUT", f"/{name}", body)
    compare(Path("www", name).read_bytes(), body)
    Path("www", name).unlink()


def exchange(connection):
    sent, received = os.urandom(4000), b""
    connection.sendall(sent)
    while len(received) < len(sent):
        part = connection.recv(len(sent))
        if not part:
            raise ConnectionError("the stream ended")
        received += part
    compare(received, sent)


def connect(host, port):
    return socket.create_connection((ADDRESSES.get(host, host), port), TIMEOUT_S)


def echo(host, port):
    with connect(host, port) as connection:
        exchange(connection)


def pipe(command, size):
    """Runs a command that must return its input."""
    sent = os.urandom(size)
    finished = subprocess.run(command, input=sent, capture_output=True, timeout=TIMEOUT_S, check=False)
    if finished.returncode:
        raise OSError(finished.stderr.decode().strip())
    compare(finished.stdout, sent)


def ssh_session():
    """Returns a socket to the standard input and output of a remote `cat`. ssh ends when the socket is closed."""
    near, far = socket.socketpair()
    with far:
        ssh = subprocess.Popen(SSH, stdin=far, stdout=far, stderr=subprocess.DEVNULL)
    threading.Thread(target=ssh.wait, daemon=True).start()
    near.settimeout(TIMEOUT_S)
    return near


def stream(open_connection):
    """Returns an attempt that continues one connection, and opens another only after a failure."""
    connection = None

    def attempt():
        nonlocal connection
        connection = connection or open_connection()
        try:
            exchange(connection)
        except (OSError, Corrupted):
            connection.close()
            connection = None
            raise

    return attempt


def flow(proxy):
    """Returns an attempt that uses one UDP socket. Each packet is its own 16 random bytes, repeated."""
    udp = socket.socket(type=socket.SOCK_DGRAM)
    udp.settimeout(1)

    def attempt():
        sent = os.urandom(16) * 60
        for _ in range(UDP_TRIES):
            udp.sendto(sent, (ADDRESSES[proxy], 7))
            try:
                while (received := udp.recv(2048)) != sent:
                    # A late reply to an earlier request.
                    compare(received, received[:16] * 60)
                return
            except TimeoutError:
                continue
        raise TimeoutError(f"no reply to {UDP_TRIES} packets")

    return attempt


def clients():
    for proxy in PROXIES:
        for name, needs, attempt, pause_s in [
            ("GET", [], partial(download, proxy, "any.test"), 0.5),
            ("large GET", [], partial(download, proxy, "any.test", "large"), 4),
            ("PUT", [], partial(upload, proxy), 2),
            ("GET from web-1", ["web-1"], partial(download, proxy, "web-1.one.test"), 1),
            ("GET from web-2", ["web-2"], partial(download, proxy, "web-2.one.test"), 1),
            ("fragile GET", ["web-1", "the fragile site"], partial(download, proxy, "fragile.test"), 1),
            ("GET with a token", ["the token"], partial(download, proxy, "private.test"), 1),
            ("TCP port", ["db", "the legacy service"], partial(echo, proxy, 7), 1),
            ("UDP port", ["db"], flow(proxy), 0.5),
        ]:
            yield Client(f"{name} at {proxy}", {proxy, *needs}, attempt, pause_s)
    for user, port in USERS.items():
        yield Client(f"forward of {user}", {"db", user, f"the right of {user}"}, partial(echo, "127.0.0.1", port))
    yield Client("ssh command", {"db", "alice"}, partial(pipe, SSH, 50_000), 5)
    for name, open_connection in ("ssh session", ssh_session), ("stream", partial(connect, "127.0.0.1", USERS["alice"])):
        yield Client(name, {"db", "the process of db", "alice"}, stream(open_connection), 0.3, is_resumable=True)
    needs = {"db", PERSON, "the login"}
    yield Client("forward of the login", needs, partial(echo, "127.0.0.1", PERSON_PORT))
    attempt = stream(partial(connect, "127.0.0.1", PERSON_PORT))
    yield Client("stream of the login", {*needs, "the process of db"}, attempt, 0.3, is_resumable=True)
