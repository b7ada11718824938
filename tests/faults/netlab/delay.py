"""A delay line for IP packets: `delay.py DEVICE MILLISECONDS` returns each packet that is routed to the TUN device after that delay.

It delays packets rather than streams, so TCP and TLS handshakes pay their round trips. It needs no netem, which many kernels for
containers lack. It prints one line when the device exists. `chaos` embeds this file, so it imports nothing from its package.
"""

import contextlib
import fcntl
import heapq
import itertools
import os
import random
import select
import struct
import subprocess
import sys
import time
from pathlib import Path

#: Each packet's delay varies by up to this fraction, in both directions.
JITTER = 0.2
#: Packets beyond this number are dropped, as by a router with a full buffer.
PACKETS_MAX = 10_000

# From linux/if_tun.h.
TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x0001, 0x1000


def open_device(name: str) -> int:
    device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TUN | IFF_NO_PI))
    settings = {
        "ip_forward": 1,
        # Packets come back on a device that does not lead to their sender, which may be this host itself.
        "conf/all/rp_filter": 0,
        f"conf/{name}/rp_filter": 0,
        f"conf/{name}/accept_local": 1,
        # The kernel does not forward a packet that it has already matched to a local socket.
        "ip_early_demux": 0,
    }
    for setting, value in settings.items():
        Path("/proc/sys/net/ipv4", setting).write_text(str(value))
    subprocess.run(["ip", "link", "set", name, "txqueuelen", str(PACKETS_MAX), "up"], check=True)
    return device


def carry(device: int, delay: float) -> None:
    in_flight: list[tuple[float, int, bytes]] = []
    last_arrival: dict[bytes, float] = {}
    numbers = itertools.count()
    while True:
        timeout = max(in_flight[0][0] - time.monotonic(), 0) if in_flight else None
        if select.select([device], [], [], timeout)[0]:
            packet = os.read(device, 65536)
            if packet[0] >> 4 == 4 and len(in_flight) < PACKETS_MAX:
                # Jitter comes from queues, which keep the order of the packets between two addresses.
                path = packet[12:20]
                arrival = time.monotonic() + delay * random.uniform(1 - JITTER, 1 + JITTER)
                last_arrival[path] = max(arrival, last_arrival.get(path, 0))
                heapq.heappush(in_flight, (last_arrival[path], next(numbers), packet))
        while in_flight and in_flight[0][0] <= time.monotonic():
            os.write(device, heapq.heappop(in_flight)[2])


if __name__ == "__main__":
    # A busy machine must not add to the delay.
    with contextlib.suppress(PermissionError):
        os.nice(-15)
    tun = open_device(sys.argv[1])
    print("ready", flush=True)
    carry(tun, float(sys.argv[2]) / 1000)
