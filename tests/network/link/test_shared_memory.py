"""Segments of shared memory, and the socket over which they are handed on."""

import asyncio
import mmap
import os
import socket
import sys

import numpy as np
import pytest

from fedgpt2.errors import NetworkError, ProtocolError
from fedgpt2.network.link.blobs import LONGEST_SLICE, Blob, Incoming
from fedgpt2.network.link.shared_memory.bodies import SharedBody, SharedScratch
from fedgpt2.network.link.shared_memory.channel import Channel
from fedgpt2.protocol.messages import encode
from fedgpt2.protocol.shared_memory import Body, Gradient
from fedgpt2.protocol.tensors import write_header
from fedgpt2.system.storage.shared_memory import Segment, create_memfd

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="memory is shared only on Linux")

WORK = "ab" * 32


def answer():
    """A blob of several slices as its miner holds it and as the validator maps it, and the validator's receiver."""
    size = 3 * LONGEST_SLICE
    blob = Blob.of("fp32", write_header({"w": (size // 4,)}, "F32"), memoryview(bytes(size)))
    written = SharedScratch(pytest.fail).share("fp32", blob.header, blob.data)
    mapped = SharedBody(Segment.attach(written.segment.descriptor), written.body)
    incoming = Incoming(blob.ref, header_limit=1000, open_data=lambda _header: memoryview(bytearray(size)))
    return written, mapped, incoming


async def test_a_miner_cannot_change_bytes_that_were_checked():
    written, mapped, incoming = answer()
    checked = await mapped.copy_to(incoming)
    written.data[0] = 1
    assert mapped.data[0] == 1
    assert Blob.of("fp32", checked.header, checked.data).ref == incoming.ref


def after_each_slice(monkeypatch, action):
    copy = np.positive

    def copying(source, out):
        copy(source, out=out)
        action()

    monkeypatch.setattr(np, "positive", copying)


async def test_wrong_bytes_fail_the_digest_although_the_miner_restores_them_once_they_are_copied(monkeypatch):
    written, mapped, incoming = answer()
    written.data[0] = 1
    after_each_slice(monkeypatch, lambda: written.segment.bytes[:1].fill(0))
    with pytest.raises(ProtocolError, match="arrived as"):
        await mapped.copy_to(incoming)
    assert not incoming.verified.is_set()


async def test_a_cancelled_copy_leaves_nothing_and_can_be_repeated():
    _, mapped, incoming = answer()
    copying = asyncio.create_task(mapped.copy_to(incoming))
    await asyncio.sleep(0)
    copying.cancel()
    await asyncio.wait({copying})
    assert incoming.have == 0
    assert (await mapped.copy_to(incoming)).ref == incoming.ref


async def test_a_copy_gives_way_to_a_newer_connection():
    _, mapped, incoming = answer()
    copying = asyncio.create_task(mapped.copy_to(incoming))
    await asyncio.sleep(0)
    incoming.claim()
    with pytest.raises(NetworkError, match="newer"):
        await copying
    assert incoming.have == 0


async def test_a_body_of_another_length_is_refused():
    _, mapped, incoming = answer()
    with pytest.raises(ProtocolError, match="bytes, not"):
        await incoming.copy(mapped.header, mapped.data[1:])


def test_a_segment_has_no_name_and_is_closed_to_other_users():
    segment = Segment.create(4096)
    status = os.fstat(segment.descriptor)
    assert status.st_nlink == 0
    assert status.st_mode & 0o077 == 0
    assert not os.get_inheritable(segment.descriptor)


@pytest.mark.parametrize(
    "change", [lambda fd: os.pwrite(fd, b"1", 0), lambda fd: mmap.mmap(fd, 0), lambda fd: os.ftruncate(fd, 1)]
)
def test_whoever_is_handed_a_segment_can_neither_write_nor_shrink_it(change):
    segment = Segment.create(4096)
    with pytest.raises(PermissionError):
        change(segment.descriptor)


def test_a_view_outlives_its_segment():
    segment = Segment.create(4096)
    segment.bytes[:] = 7
    view = Segment.attach(segment.descriptor).bytes[:2].data
    del segment
    assert bytes(view) == b"\7\7"


async def test_a_process_of_another_user_is_refused(monkeypatch):
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
    with theirs:
        with pytest.raises(PermissionError, match="another user"):
            Channel(ours, pytest.fail)
        assert theirs.recv(1) == b""


@pytest.mark.parametrize("case", ["valid", "no segment", "a file", "unsealed", "too short", "no message"])
async def test_only_a_sealed_segment_that_holds_its_body_is_read(case, tmp_path):
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    received = []
    channel = Channel(ours, lambda _note, shared: received.append(len(shared.data)))
    segment = Segment.create(100 if case == "too short" else 4096)
    with theirs, (tmp_path / "file").open("w+b") as file, os.fdopen(create_memfd(), "w+b") as unsealed:
        file.truncate(4096)
        unsealed.truncate(4096)
        others = {"no segment": [], "a file": [file.fileno()], "unsealed": [unsealed.fileno()]}
        message = b"\xff" if case == "no message" else encode(Gradient(WORK, Body("fp32", 1000, 64)))
        socket.send_fds(theirs, [message], others.get(case, [segment.descriptor]))
        channel.poll()
        assert channel.closed.done() == (case != "valid")
        assert received == ([1000] if case == "valid" else [])
        channel.close()
