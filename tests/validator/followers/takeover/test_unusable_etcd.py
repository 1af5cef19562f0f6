"""An etcd that can never choose a leader ends the validator at its start; one that is only away does not."""

from contextlib import asynccontextmanager

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from fedgpt2.errors import SetupError
from fedgpt2.system.free_ports import free_ports

from .conftest import until

# status and body of etcd's answers; test_etcd.py asks a real one
USERS = 400, '{"error":"etcdserver: user name is empty","message":"etcdserver: user name is empty","code":3}'
NAMED = 400, "CommonName of client sending a request against gateway will be ignored and not used as expected\n"
NO_GATEWAY = 404, "404 page not found\n"
EMPTY = 200, "{}"


@asynccontextmanager
async def member(status, body):
    async def answer(_request):
        return web.Response(status=status, text=body)

    app = web.Application()
    app.router.add_post("/{path:.*}", answer)
    async with TestServer(app) as server:
        yield f"http://127.0.0.1:{server.port}"


@pytest.mark.parametrize(
    ("answer", "words"), [(USERS, "has users"), (NAMED, "has users"), (NO_GATEWAY, "--enable-grpc-gateway")]
)
async def test_the_start_names_the_cause(nodes, answer, words):
    dead = f"http://127.0.0.1:{free_ports(1)[0]}"
    async with member(*answer) as address, nodes(1, etcd=(dead, address)) as (config, a):
        a.start(config)
        await until(lambda: a.task.done() or a.said)
        task, a.task = a.task, None
        a.stop.set()
        with pytest.raises(SetupError, match=f"{address}.*{words}"):
            await task


async def test_one_usable_member_is_enough_and_the_other_is_named(nodes):
    async with member(*NO_GATEWAY) as bad, member(*EMPTY) as good, nodes(1, etcd=(bad, good)) as (config, a):
        a.start(config)
        await until(lambda: a.says("--enable-grpc-gateway"))
        assert not a.task.done()


async def test_an_etcd_that_is_away_is_waited_for(nodes):
    async with nodes(1, etcd=(f"http://127.0.0.1:{free_ports(1)[0]}",)) as (config, a):
        a.start(config)
        await until(lambda: a.says("no answer"))
        assert not a.task.done()
