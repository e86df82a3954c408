"""Hosts in network namespaces and two zones, joined by links with delay, jitter and loss. The test runs on the laptop."""

import fcntl
import heapq
import itertools
import multiprocessing
import os
import random
import select
import socket
import struct
import subprocess
import time
from contextlib import contextmanager, suppress
from typing import NamedTuple

TUNSETIFF = 0x400454CA
IFF_TUN_NO_PI = 0x1001
PACKET_BYTES_MAX = 2048
# The most packets on all links together. Further ones are dropped.
QUEUED_PACKETS_MAX = 10_000
# The hosts of the second zone, and the additional delay of a packet between the zones.
FAR_ZONE = {"p3", "p6", "web-2"}
BETWEEN_ZONES_S = 0.050


class Link(NamedTuple):
    """A host's access to the network. A packet passes the links of both hosts."""

    delay_s: float
    jitter_s: float
    loss: float
    # Half of the packets take a second line that is slower by this much, so later packets overtake them.
    second_line_s: float = 0


DATA_CENTRE = Link(0.001, 0.002, 0.001)
HOME = Link(0.010, 0.010, 0.005)
RADIO = Link(0.020, 0.030, 0.01)
BONDED_RADIO = RADIO._replace(second_line_s=0.010)

LINKS = {
    "laptop": HOME,
    "p1": DATA_CENTRE,
    "p2": DATA_CENTRE,
    "p3": DATA_CENTRE,
    "signer": DATA_CENTRE,
    "web-1": BONDED_RADIO,
    "web-2": HOME,
    "db": BONDED_RADIO,
    "p4": DATA_CENTRE,
    "p5": DATA_CENTRE,
    "p6": DATA_CENTRE,
}
ADDRESSES = {host: f"10.77.0.{number}" for number, host in enumerate(LINKS, 1)}


def on(host):
    """Returns the start of a command that runs on a host."""
    return [] if host == "laptop" else ["ip", "netns", "exec", host]


def ip(host, line):
    subprocess.run([*on(host), "ip", *line.split()], check=True)


def set_connected(host, is_connected):
    """The other hosts get no notice, not even an ICMP error."""
    ip(host, f"link set tun-{host} {'up' if is_connected else 'down'}")


def share_zone(one, other):
    return (one in FAR_ZONE) == (other in FAR_ZONE)


@contextmanager
def dropping(source, destination):
    """Silently drops the packets of one direction."""
    chain = f"chain input {{ type filter hook input priority 0; ip saddr {ADDRESSES[source]} drop; }}"
    subprocess.run([*on(destination), "nft", f"table ip firewall {{ {chain}; }}"], check=True)
    yield
    subprocess.run([*on(destination), "nft", "delete table ip firewall"], check=True)


def start(seed):
    """Creates the hosts, and the process that carries their packets. Call it before any thread starts."""
    # faketime names its semaphores after process ids, which repeat in another namespace.
    for directory in "/run", "/dev/shm":
        subprocess.run(["mount", "-t", "tmpfs", "-o", "mode=755", "soak", directory], check=True)
    devices = {}
    for host, address in ADDRESSES.items():
        device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
        fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH", f"tun-{host}".encode(), IFF_TUN_NO_PI))
        devices[device] = host
        if host != "laptop":
            ip("laptop", f"netns add {host}")
            ip("laptop", f"link set tun-{host} netns {host}")
        ip(host, "link set lo up")
        ip(host, f"address add {address}/24 dev tun-{host}")
        set_connected(host, True)
    multiprocessing.get_context("fork").Process(target=carry, args=(devices, seed), daemon=True).start()


def carry(devices, seed):
    """Copies packets between the hosts. Jitter does not change their order."""
    chance = random.Random(seed)
    by_address = {socket.inet_aton(ADDRESSES[host]): device for device, host in devices.items()}
    queue, last_arrival, numbers = [], {}, itertools.count()
    while True:
        wait = max(0, queue[0][0] - time.monotonic()) if queue else None
        for source in select.select(list(devices), [], [], wait)[0]:
            try:
                packet = os.read(source, PACKET_BYTES_MAX)
            except BlockingIOError:
                continue
            destination = by_address.get(packet[16:20]) if packet[0] >> 4 == 4 else None
            if destination is None or len(queue) == QUEUED_PACKETS_MAX:
                continue
            links = LINKS[devices[source]], LINKS[devices[destination]]
            if any(chance.random() < link.loss for link in links):
                continue
            delay = sum(link.delay_s + chance.random() * link.jitter_s for link in links)
            if not share_zone(devices[source], devices[destination]):
                delay += BETWEEN_ZONES_S
            arrival = max(time.monotonic() + delay, last_arrival.get((source, destination), 0))
            last_arrival[source, destination] = arrival
            arrival += sum(chance.choice((0, link.second_line_s)) for link in links)
            heapq.heappush(queue, (arrival, next(numbers), destination, packet))
        while queue and queue[0][0] <= time.monotonic():
            _, _, destination, packet = heapq.heappop(queue)
            # Fails while the host is disconnected.
            with suppress(OSError):
                os.write(destination, packet)
