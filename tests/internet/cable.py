"""A cable that delays each frame: python -m tests.internet.cable ONE OTHER MILLISECONDS.

It makes two tap devices with these names. Not every kernel has netem, which would do the same.
"""

import asyncio
import fcntl
import os
import struct
import sys
from contextlib import suppress

TUNSETIFF = 0x400454CA
TAP_WITHOUT_HEADER = 0x0002 | 0x1000
FRAME_BYTES = 2048


def open_tap(name):
    descriptor = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(descriptor, TUNSETIFF, struct.pack("16sH", name.encode(), TAP_WITHOUT_HEADER))
    return descriptor


def deliver(target, frames):
    for frame in frames:
        with suppress(OSError):  # the device is down
            os.write(target, frame)


def carry(loop, source, target, seconds):
    frames = []
    with suppress(BlockingIOError):
        while True:
            frames.append(os.read(source, FRAME_BYTES))
    loop.call_later(seconds, deliver, target, frames)


def main(one, other, milliseconds):
    loop = asyncio.new_event_loop()
    ends = open_tap(one), open_tap(other)
    for source, target in (ends, ends[::-1]):
        loop.add_reader(source, carry, loop, source, target, float(milliseconds) / 1000)
    print("ready", flush=True)
    loop.run_forever()


if __name__ == "__main__":
    main(*sys.argv[1:])
