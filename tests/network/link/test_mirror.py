"""The validator's copies of the weights in a store."""

import obstore
from aiohttp import web
from aiohttp.test_utils import TestServer

from fedgpt2.config import MirrorStore
from fedgpt2.network.link import mirror


async def test_a_request_to_the_store_may_take_as_long_as_the_round(monkeypatch):
    """The store here has no TLS, so the options of the environment must apply as well."""
    arrived = []

    async def put(request):
        arrived.append(await request.read())
        return web.Response(headers={"ETag": "1"})

    app = web.Application()
    app.router.add_put("/bucket/blob", put)
    config = MirrorStore("s3://bucket", "http://there")
    async with TestServer(app, host="127.0.0.1") as server:
        keys = {"ACCESS_KEY_ID": "user", "SECRET_ACCESS_KEY": "secret", "REGION": "us-east-1", "ALLOW_HTTP": "true"}
        for name, value in {**keys, "ENDPOINT": f"http://127.0.0.1:{server.port}"}.items():
            monkeypatch.setenv(f"AWS_{name}", value)
        store = mirror.open_store(config, 900.0)
        await obstore.put_async(store, "blob", b"weights")
    assert (arrived, store.client_options["timeout"]) == ([b"weights"], "900000ms")
    monkeypatch.setenv("AWS_TIMEOUT", "5s")
    assert mirror.open_store(config, 900.0).client_options["timeout"] == "5s"
