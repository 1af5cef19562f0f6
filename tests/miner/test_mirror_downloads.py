"""Weights go from a validator's link through a small S3 server to a real miner."""

import asyncio
import itertools
import re
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer
from obstore.store import S3Store

from fedgpt2.config import Limits, MinerLimits
from fedgpt2.errors import Refused
from fedgpt2.network.link import http_link, liveness
from fedgpt2.network.link.blobs import Blob, Incoming
from fedgpt2.network.link.connected_miner import ConnectedMiner
from fedgpt2.network.link.http_link import DialLink
from fedgpt2.network.link.interface import IssuedOrder, Traffic
from fedgpt2.network.link.mirror import Mirror
from fedgpt2.network.link.mirror_download import Downloader
from fedgpt2.protocol.digests import work_id
from tests.support.waiting import FOREVER, TIMEOUT


class Bucket:
    """Answers obstore's requests. It checks no signatures, unlike the server of the integration tests."""

    def __init__(self):
        self.objects = {}
        self.downloads = []  # the query and the client's port of each
        self.refused = ""  # a method
        self.delayed = ""  # a method, or the end of a path; such requests wait for `resume`
        self.waiting = asyncio.Event()
        self.resume = asyncio.Event()
        self.uploads = 0
        self.said = []

    async def respond(self, request):
        key = request.path.removeprefix("/bucket/")
        body = await request.read()
        if "list-type" in request.query:
            rest = "<Size>1</Size><LastModified>2026-01-01T00:00:00Z</LastModified>"
            rows = "".join(f"<Contents><Key>{name}</Key>{rest}</Contents>" for name in self.objects)
            return web.Response(text=f"<ListBucketResult>{rows}</ListBucketResult>")
        if self.delayed in (request.method, key.rpartition("/")[2]):
            self.waiting.set()
            await self.resume.wait()
        if request.method == self.refused:
            return web.Response(status=403, text="<Error><Code>AccessDenied</Code></Error>")
        if request.method == "PUT":
            self.uploads += 1
            self.objects[key] = body
            return web.Response(headers={"ETag": "1"})
        if request.method == "GET":
            self.downloads.append((request.query, request.transport.get_extra_info("peername")[1]))
            return web.Response(body=self.objects[key])
        key = re.search("<Key>(.*)</Key>", body.decode())[1]
        del self.objects[key]
        return web.Response(text=f"<DeleteResult><Deleted><Key>{key}</Key></Deleted></DeleteResult>")

    def mirror(self, *, public=False, deadline=FOREVER):
        keys = {"access_key_id": "user", "secret_access_key": "secret", "region": "us-east-1"}
        store = S3Store("bucket", endpoint=self.address, client_options={"allow_http": True}, **keys)
        address = f"{self.address}/bucket" if public else ""
        return Mirror(store, address, "run", deadline, self.said.append, self.tasks.create_task)


@asynccontextmanager
async def open_bucket():
    bucket = Bucket()
    app = web.Application(client_max_size=1 << 24)
    app.router.add_route("*", "/{path:.*}", bucket.respond)
    async with asyncio.timeout(TIMEOUT), TestServer(app, host="127.0.0.1") as server, asyncio.TaskGroup() as tasks:
        bucket.address = f"http://127.0.0.1:{server.port}"
        bucket.tasks = tasks
        yield bucket
        bucket.resume.set()


async def exchange(validator, mirror, order, traffic=None):
    """Carry out an order, and return its traffic. If it names a folder, treat the miner as one that takes no URLs."""
    miner = ConnectedMiner(validator.miner.hotkey, "friend", downloads=not order.mirror)
    envelope = validator.signer.seal("order", order)
    issued = IssuedOrder(miner, order, envelope, work_id(envelope.payload), 64, mirror=mirror)
    link = DialLink(validator.client, miner, Limits())
    traffic = traffic or Traffic()
    with mirror.serving(order.state, lasting=False):
        await link.offer(issued, validator.blobs, traffic, lambda size: memoryview(bytearray(size)))
    return traffic


def blob_of(text, base=None):
    return Blob.of("json", b"", memoryview(text), base=base)


def incoming_for(blob):
    return Incoming(blob.ref, header_limit=0, open_data=lambda _header: memoryview(bytearray(blob.ref.length)))


@pytest.mark.slow
async def test_a_private_bucket_is_read_by_signed_urls_over_one_connection(rig):
    async with open_bucket() as bucket, rig() as running:
        validator = running.validator()
        mirror = bucket.mirror()
        for number in (1, 2):
            order = validator.order(number, seed=number)
            traffic = await exchange(validator, mirror, order)
            assert traffic.bytes_mirrored == order.state[0].length > 100 * traffic.bytes_down
    assert [query["X-Amz-Expires"] for query, _ in bucket.downloads] == ["900"] * 2
    assert list(bucket.objects) == [f"run/{order.state[0].digest}"]
    assert len({port for _, port in bucket.downloads}) == 1


async def test_an_order_that_names_a_folder_leaves_after_the_upload(rig):
    async with open_bucket() as bucket, rig() as running:
        validator = running.validator()
        mirror = bucket.mirror(public=True)
        order = validator.order(ext={"mirror": mirror.public_folder})
        bucket.delayed = "PUT"
        exchanging = asyncio.create_task(exchange(validator, mirror, order))
        await bucket.waiting.wait()
        assert validator.client.bytes_sent == 0
        bucket.resume.set()
        await exchanging
    assert bucket.uploads == 1


@pytest.mark.slow
@pytest.mark.parametrize("names_folder", [False, True])
async def test_a_miner_that_waits_for_an_upload_is_not_taken_for_gone(rig, monkeypatch, names_folder):
    clock = SimpleNamespace(monotonic=itertools.count().__next__)
    monkeypatch.setattr(http_link, "time", clock)
    monkeypatch.setattr(liveness, "time", clock)
    async with open_bucket() as bucket, rig() as running:
        validator = running.validator()
        mirror = bucket.mirror(public=True)
        await exchange(validator, mirror, validator.order(0))  # from now on, the miner lacks only weights
        order = validator.order(1, seed=2, ext={"mirror": mirror.public_folder} if names_folder else {})
        bucket.delayed = "PUT"
        traffic = Traffic()
        exchanging = asyncio.create_task(exchange(validator, mirror, order, traffic))
        await bucket.waiting.wait()
        assert not any(traffic.gone(1.0, 2) for _ in range(1000))
        bucket.resume.set()
        await exchanging


@pytest.mark.slow
@pytest.mark.parametrize(("method", "cause"), [("PUT", "AccessDenied"), ("GET", "status 403")])
async def test_after_a_refusal_the_validator_sends_the_weights_and_says_why_once(rig, capsys, method, cause):
    async with open_bucket() as bucket, rig() as running:
        bucket.refused = method
        validator = running.validator()
        mirror = bucket.mirror()
        for number in (1, 2):
            order = validator.order(number, seed=number)
            assert (await exchange(validator, mirror, order)).bytes_down > order.state[0].length
    (line,) = bucket.said
    assert cause in line
    assert "X-Amz" not in line + capsys.readouterr().out
    assert mirror.serves("another friend") == (method == "GET")


async def test_only_the_miner_sees_the_text_of_a_failed_download(monkeypatch):
    def get(*_arguments, **_options):
        raise OSError("cannot read /home/marker-5e1f/authority.pem")

    monkeypatch.setattr("aiohttp.ClientSession.get", get)
    said = []
    ref = blob_of(b"weights").ref
    incoming = Incoming(ref, header_limit=0, open_data=lambda _header: memoryview(bytearray(ref.length)))
    downloader = Downloader(MinerLimits(), said.append)
    status = await downloader.fetch(incoming, f"http://127.0.0.1/{ref.digest}", "127.0.0.1")
    await downloader.close()
    assert status.state == "failed"
    assert "marker-5e1f" in said[0]
    assert "marker-5e1f" not in status.detail


async def test_an_update_overtakes_the_complete_weights_whose_upload_outlasts_its_round():
    weights = blob_of(b"weights")
    update = blob_of(b"update", base="0" * 64)
    async with open_bucket() as bucket:
        bucket.delayed = weights.ref.digest
        mirror = bucket.mirror()
        with mirror.serving([weights.ref], lasting=True):
            mirror.upload([weights])
            newcomer = asyncio.create_task(mirror.url(weights.ref.digest))
            await bucket.waiting.wait()
            newcomer.cancel()
        with mirror.serving([weights.ref, update.ref], lasting=True):
            mirror.upload([weights, update])
            mirror.upload([update])
            assert await mirror.url(update.ref.digest)
            assert list(bucket.objects.values()) == [b"update"]
            bucket.resume.set()
            assert await mirror.url(weights.ref.digest)
        restarted = bucket.mirror()
        with restarted.serving([weights.ref, update.ref], lasting=True):
            restarted.upload([weights, update])
            assert await restarted.url(weights.ref.digest)
    assert bucket.uploads == 2


@pytest.mark.parametrize("lasting", [True, False])
async def test_the_validator_gives_up_a_silent_store(lasting):
    blob = blob_of(b"values", base="0" * 64 if lasting else None)
    async with open_bucket() as bucket:
        bucket.delayed = "PUT"
        mirror = bucket.mirror(deadline=0.1)
        while mirror.serves("friend"):
            with mirror.serving([blob.ref], lasting=lasting):
                mirror.upload([blob])
                await asyncio.sleep(0.02)  # a round that others have answered
        assert await mirror.url(blob.ref.digest) is None
    assert len(bucket.said) == 1


async def test_a_miner_gives_up_a_silent_mirror_although_each_order_ends_before_the_time_limit():
    blob = blob_of(b"weights")
    incoming = incoming_for(blob)
    said = []
    downloader = Downloader(MinerLimits(progress_seconds=0.2), said.append)
    async with open_bucket() as bucket:
        bucket.delayed = bucket.refused = "GET"
        while not said:
            fetching = asyncio.create_task(
                downloader.fetch(incoming, f"{bucket.address}/{blob.ref.digest}", "127.0.0.1")
            )
            await asyncio.sleep(0.03)
            downloader.cancel()
            status = await fetching
        await downloader.close()
    assert status.state == "failed"


@pytest.mark.parametrize(("path", "allowed"), [("other", True), ("other?/{}", True), ("{}", False)])
async def test_a_miner_requests_only_blobs_and_only_if_it_uses_mirrors(path, allowed):
    blob = blob_of(b"weights")
    downloader = Downloader(MinerLimits(), print, allowed=allowed)
    async with open_bucket() as bucket:
        url = f"{bucket.address}/{path.format(blob.ref.digest)}"
        status = await downloader.fetch(incoming_for(blob), url, "127.0.0.1")
    assert status.state == "failed"
    assert not bucket.downloads


@pytest.mark.parametrize(
    ("host", "validator", "allowed", "state"),
    [
        ("127.0.0.1", "127.0.0.1", (), "done"),
        ("localhost", "::ffff:127.0.0.1", (), "done"),
        ("localhost", "192.0.2.1", ("localhost",), "done"),
        ("127.0.0.1", "192.0.2.1", (), "failed"),
        ("localhost", "192.0.2.1", ("store.example",), "failed"),
        ("127.0.0.1", "", (), "failed"),
    ],
)
async def test_a_private_address_is_requested_only_if_it_is_the_validators_or_allowed(host, validator, allowed, state):
    blob = blob_of(b"weights")
    said = []
    downloader = Downloader(MinerLimits(mirror_hosts=allowed), said.append)
    async with open_bucket() as bucket:
        bucket.objects[blob.ref.digest] = b"weights"
        url = f"{bucket.address.replace('127.0.0.1', host)}/bucket/{blob.ref.digest}"
        incoming = incoming_for(blob)
        while (status := await downloader.fetch(incoming, url, validator)).state == "pending":
            pass
        await downloader.close()
    assert status.state == state
    assert bool(bucket.downloads) == (state == "done")
    assert any("--limits.mirror_hosts" in line for line in said) == (state == "failed")


async def test_only_the_sender_of_an_order_may_name_a_url(rig):
    async with open_bucket() as bucket, rig() as running:
        order = running.validator().order()
        await running.validator().post(order)
        digest = order.state[0].digest
        with pytest.raises(Refused, match="unknown_blob"):
            await running.validator(2).client.download(digest, f"{bucket.address}/{digest}")
