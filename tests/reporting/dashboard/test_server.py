"""The live page's server: what it serves, to whom, and how pages follow a run."""

import asyncio
import gc
import json
import os
import time
from contextlib import aclosing
from unittest.mock import Mock
from urllib.parse import urljoin

import aiohttp
import pytest
from aiohttp.test_utils import make_mocked_request
from prometheus_client.parser import text_string_to_metric_families

from fedgpt2.config import Dashboard
from fedgpt2.reporting.dashboard.live_run import LiveRun
from fedgpt2.reporting.dashboard.server import is_operator, serve
from fedgpt2.reporting.dashboard.show_run import watched
from fedgpt2.reporting.observe.observer import Observer, RunStart
from fedgpt2.run.invitations import changing, join_command
from fedgpt2.run.ledger.ledger import Ledger
from fedgpt2.run.own_losses import store_own_loss
from fedgpt2.setting_fields import auto
from fedgpt2.system.free_ports import free_ports
from fedgpt2.types import Hotkey
from tests.support.hostile_names import ADA, NAMES, RIVAL, is_harmless
from tests.support.platforms import linux_only
from tests.support.records import miner_record, round_record

pytestmark = pytest.mark.usefixtures("virtual_clock")


@pytest.fixture
def port():
    return free_ports(1)[0]


@pytest.fixture
async def client():
    async with aiohttp.ClientSession() as session:
        yield session


@pytest.fixture
def folder(tmp_path):
    """A run of three rounds on disk."""
    ledger = Ledger(tmp_path / "ledger.sqlite")
    ledger.create("a" * 64)
    for number in (1, 2, 3):
        miners = [miner_record("good", rating=25.0 + number, sigma=1.0), miner_record("bad", reason="non_finite")]
        ledger.commit_round(round_record(number, miners), sender=Hotkey("v"))
    ledger.close()
    return tmp_path


async def get(client, address, **more):
    async with client.get(address, **more) as answer:
        return answer.status, await answer.read()


async def test_a_page_gets_the_history_and_then_each_round(client, port):
    run = LiveRun()
    run.round_done(round_record(1))
    async with serve(run, Dashboard(port)) as address, client.get(urljoin(address, "events")) as events:
        status, body = await get(client, urljoin(address, "run"))
        assert status == 200
        data = json.loads(body)
        assert [row[0] for row in data["rounds"]] == [1]
        assert data["columns"]["rounds"][0] == "round"
        run.round_done(round_record(2, [miner_record("a")]))
        run.notice("something happened")
        lines = [await asyncio.wait_for(events.content.readline(), 5) for _ in range(7)]
        assert lines[2] == b"event: round\n"
        update = json.loads(lines[3].removeprefix(b"data: "))
        assert (update["round"][0], update["miners"][0][0]) == (2, "a")
        assert lines[6] == b'data: ["something happened"]\n'


async def test_a_slow_page_is_disconnected(port):
    run = LiveRun()
    async with aclosing(run.events()) as events:
        assert (await anext(events)).startswith(b"retry")
        waiting = asyncio.ensure_future(anext(events))
        await asyncio.sleep(0)
        for number in range(100):
            run.notice(str(number))
        received = [await waiting, *[event async for event in events]]
    assert 0 < len(received) < 100


async def test_a_page_that_is_slow_to_take_one_event_stays_connected(monkeypatch):
    monkeypatch.setattr("fedgpt2.reporting.dashboard.live_run._SILENCE", 0.01)
    run = LiveRun()
    async with aclosing(run.events()) as events:
        await anext(events)
        run.notice("first")
        assert b"first" in await anext(events)
        await asyncio.sleep(0.05)
        assert await anext(events) == b": nothing new\n\n"


async def test_the_page_and_its_parts(client, port):
    run = LiveRun()
    async with serve(run, Dashboard(port)) as address:
        assert (await get(client, urljoin(address, "metrics")))[0] == 503
        run.started(RunStart(run_dir="nowhere"))
        status, page = await get(client, address)
        assert (status, b"Federated GPT2" in page) == (200, True)
        for name in ("app.js", "style.css", "icon.svg", "uplot.js"):
            assert (await get(client, urljoin(address, f"assets/{name}")))[0] == 200
        assert (await get(client, urljoin(address, "assets/secret.txt")))[0] == 404
        assert (await get(client, urljoin(address, "miners/nobody")))[0] == 404
        assert b"fedgpt2_rounds_total" in (await get(client, urljoin(address, "metrics")))[1]
        assert b"remedy" in (await get(client, urljoin(address, "settings")))[1]
        assert (await get(client, urljoin(address, "run"), headers={"Host": "evil.example"}))[0] == 403


async def test_on_other_addresses_the_page_asks_for_its_token(client, port, tmp_path, monkeypatch):
    run = LiveRun()
    run.started(RunStart(run_dir="nowhere"))
    monkeypatch.setenv("HOME", str(tmp_path))
    async with serve(run, Dashboard(port, "0.0.0.0")) as address:
        _, _, token = address.partition("?token=")
        base = f"http://127.0.0.1:{port}/"
        assert (await get(client, f"{base}run"))[0] == 403
        assert (await get(client, f"{base}?token=wrong"))[0] == 403
        assert (await get(client, f"{base}metrics", headers={"Authorization": f"Bearer {token}"}))[0] == 200
        async with client.get(f"{base}?token={token}", allow_redirects=False) as answer:
            assert answer.status == 302
            cookie = answer.headers["Set-Cookie"].partition(";")[0]
        assert (await get(client, f"{base}run", headers={"Cookie": cookie}))[0] == 200


async def test_strangers_neither_close_an_open_page_nor_cause_errors(client, port, tmp_path, monkeypatch, caplog):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr("fedgpt2.network.link.unauthenticated._MAX_STRANGERS", 2)
    run = LiveRun()
    async with serve(run, Dashboard(port, "0.0.0.0")) as address:
        token = {"Authorization": f"Bearer {address.partition('?token=')[2]}"}
        async with client.get(f"http://127.0.0.1:{port}/events", headers=token) as events:
            opened = [await asyncio.open_connection("127.0.0.1", port) for _ in range(5)]
            for _, writer in opened:
                writer.write(b"GET /run HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer \xff\r\n\r\n")
            answers = await asyncio.gather(*(reader.read(100) for reader, _ in opened), return_exceptions=True)
            assert [answer[9:12] for answer in answers if answer and isinstance(answer, bytes)] == [b"403"] * 2
            run.notice("still here")
            lines = [await asyncio.wait_for(events.content.readline(), 5) for _ in range(4)]
        assert lines[3] == b'data: ["still here"]\n'
        for _, writer in opened:
            writer.close()
    assert not caplog.records


async def test_a_resumed_run_keeps_its_history(client, port, folder):
    opened = []
    async with watched(Dashboard(port), Observer(), opened.append) as observer:
        assert opened == []  # the run may still be refused
        observer.started(RunStart(run_dir=str(folder), resumed_after=2))
        assert [address.partition("?")[0] for address in opened] == [f"http://127.0.0.1:{port}/"]
        observer.round_done(round_record(3))
        for _ in range(200):
            data = json.loads((await get(client, f"http://127.0.0.1:{port}/run"))[1])
            if data["complete"]:
                break
            await asyncio.sleep(0.01)
        assert [row[0] for row in data["rounds"]] == [1, 2, 3]
        _, body = await get(client, f"http://127.0.0.1:{port}/miners/bad")
        assert [row["record"]["reason"] for row in json.loads(body)["rounds"]] == ["non_finite"] * 3


async def test_a_port_in_use_does_not_stop_the_run(port):
    class Notices(Observer):
        lines: list[str] = []  # noqa: RUF012

        def notice(self, line):
            self.lines.append(line)

    async with serve(LiveRun(), Dashboard(port)), watched(Dashboard(port), Notices()) as observer:
        observer.notice("it goes on")
    assert Notices.lines[1:] == ["it goes on"]
    assert "--dashboard.port" in Notices.lines[0]


async def test_a_second_run_announces_a_page_of_its_own_or_why_it_has_none(client, port):
    shown = Mock(Observer)
    async with serve(LiveRun(), Dashboard(port)):
        async with watched(Dashboard(port), shown):
            assert "--dashboard.port" in shown.announce.call_args.args[0]
        async with watched(Dashboard(auto(port)), shown) as observer:
            observer.started(RunStart(run_dir="second"))
            address = shown.announce.call_args.args[0].split()[-1]
            assert json.loads((await get(client, urljoin(address, "run")))[1])["start"]["run_dir"] == "second"


async def test_a_round_with_many_miners_costs_the_validator_little():
    live = LiveRun()
    miners = [miner_record(f"miner-{i}", rating=25.0, sigma=1.5, pay=0.001) for i in range(1000)]
    records = [round_record(number, miners) for number in range(1, 6)]
    gc.collect()  # so that no pass over the objects of earlier tests is measured
    began = time.thread_time()
    for record in records:
        live.round_done(record)
    assert (time.thread_time() - began) / len(records) < 0.05  # a round with 1,000 miners takes more than 5 s


async def test_hostile_names_are_text_on_the_page_and_in_the_metrics(client, port):
    run = LiveRun()
    run.started(RunStart(run_dir="nowhere"))
    for hotkey, name in NAMES.items():
        run.named(hotkey, name)
    run.notice(f"{RIVAL} is slow")
    run.round_done(round_record(1, [miner_record(hotkey, axon=hotkey) for hotkey in NAMES]))
    async with serve(run, Dashboard(port)) as address:
        data = json.loads((await get(client, urljoin(address, "run")))[1])
        metrics = (await get(client, urljoin(address, "metrics")))[1].decode()
    assert is_harmless(metrics + "".join(data["names"].values()))
    assert (data["names"][ADA], data["names"][RIVAL]) == ("Ada", "Ada #2")
    assert data["notices"][0].startswith("Ada #2 (")
    (info,) = [family for family in text_string_to_metric_families(metrics) if family.name == "fedgpt2_miner_info"]
    labels = {sample.labels["hotkey"]: sample.labels["name"] for sample in info.samples}
    assert (set(labels), len(set(labels.values()))) == (set(NAMES), len(NAMES))


async def test_an_open_page_learns_of_new_names():
    run = LiveRun()
    async with aclosing(run.events()) as events:
        await anext(events)
        run.named(Hotkey("a"), "Ada")
        assert await anext(events) == b'event: names\ndata: {"a":"Ada"}\n\n'
        run.renamed({Hotkey("b"): "Bob"})
        assert await anext(events) == b'event: names\ndata: {"a":"","b":"Bob"}\n\n'


async def test_only_the_operator_gets_the_invitation(client, port, folder, monkeypatch):
    async def asked(**headers):
        return json.loads((await get(client, f"{base}invitation", headers=token | headers))[1])

    monkeypatch.setenv("HOME", str(folder))
    run, base = LiveRun(), f"http://127.0.0.1:{port}/"
    run.started(RunStart(run_dir=str(folder)))
    async with serve(run, Dashboard(port, "0.0.0.0")) as address:
        token = {"Authorization": f"Bearer {address.partition('?token=')[2]}"}
        assert not (await asked())["possible"]
        with changing(folder) as invitations:
            invitations.hotkey, invitations.place = "5GrwvaEF5zXb26Fz9rcQpDWS57CtERHpNehXCPcNoHGKutQY", "h:1"
            invitations.add(1)
        assert (await asked())["command"] == join_command(folder) is not None
        for headers in ({"Host": "public.example"}, {"X-Forwarded-For": "192.0.2.1"}):
            assert await asked(**headers) == {"possible": True, "command": None, "error": None}
        (folder / "invitations.json").write_text("{")
        assert "damaged" in (await asked())["error"]


@pytest.mark.parametrize("table", [None, "  sl  local_address rem_address   st\n"], ids=["macOS", "WSL 1"])
async def test_where_users_cannot_be_told_apart_data_and_links_need_the_token(client, port, folder, monkeypatch, table):
    async def secrets_seen(**headers):
        paths = ("run", "settings", "invitation", "own-losses")
        answers = [await get(client, urljoin(address, path), headers=headers) for path in paths]
        assert {status for status, _ in answers} == {200}
        text = b"".join(body for _, body in answers).decode()
        return {secret for secret in secrets if secret in text}

    if table:
        (folder / "tcp").write_text(table)
    monkeypatch.setattr("fedgpt2.reporting.dashboard.server._SOCKETS", (folder / "tcp",))
    monkeypatch.setenv("HOME", str(folder))
    with changing(folder) as invitations:
        invitations.hotkey, invitations.place = ADA, "h:1"
        link = invitations.add(1).secret
    store_own_loss(folder, 0, 7.654321)
    secrets = {"rows.csv", "a sample", "a notice", link, "7.654321"}
    run = LiveRun()
    run.configured({"data": {"source": "rows.csv"}})
    run.started(RunStart(run_dir=str(folder), source="rows.csv"))
    run.round_done(round_record(1, sample="a sample"))
    run.notice("a notice")

    async with serve(run, Dashboard(port)) as address:
        async with client.get(address, allow_redirects=False) as answer:
            cookie = answer.headers["Set-Cookie"].partition(";")[0]
        assert await secrets_seen() == await secrets_seen(Authorization="Bearer wrong") == set()
        assert await secrets_seen(Cookie=cookie) == secrets
        assert link not in await secrets_seen(Cookie=cookie, Via="a proxy")
        assert (await get(client, urljoin(address, "metrics")))[0] == 200
        assert (await get(client, address, headers={"Host": "evil.example"}))[0] == 403


@pytest.mark.parametrize(("user", "shown"), [(os.getuid(), True), (os.getuid() + 1, False)])
async def test_another_user_of_the_machine_is_not_the_operator(user, shown, tmp_path, monkeypatch):
    table = tmp_path / "tcp"
    row = "  1: 0100007F:{} 0100007F:{} 01 00000000:00000000 00:00000000 00000000 {:5} 0 7 1\n"
    table.write_text(row.format("1F9A", "C000", os.getuid()) + row.format("C000", "1F9A", user))
    monkeypatch.setattr("fedgpt2.reporting.dashboard.server._SOCKETS", (table,))
    ends = {"peername": ("127.0.0.1", 0xC000), "sockname": ("127.0.0.1", 0x1F9A)}
    request = make_mocked_request("GET", "/", {"Host": "localhost"}, transport=Mock(get_extra_info=ends.get))
    assert await is_operator(request) == shown


@linux_only("other systems know the operator by the token")
@pytest.mark.parametrize(
    ("source", "headers", "shown"),
    [("rows.csv", {}, True), ("rows.csv", {"Via": "other"}, False), ("sample", {"Via": "other"}, True)],
)
async def test_only_the_operator_sees_the_samples_and_notices_of_private_data(client, port, source, headers, shown):
    run = LiveRun()
    run.started(RunStart(source=source))
    run.round_done(round_record(1, sample="first secret"))
    async with (
        serve(run, Dashboard(port)) as address,
        client.get(urljoin(address, "events"), headers=headers) as events,
    ):
        await events.content.readuntil(b"\n\n")
        run.notice("second secret")
        await asyncio.sleep(0)
        run.round_done(round_record(2, sample="third secret"))
        run.waiting("the end")
        streamed = await events.content.readuntil(b"the end")
        _, body = await get(client, urljoin(address, "run"), headers=headers)
    assert b"event: round" in streamed
    assert len(json.loads(body)["rounds"]) == 2
    assert (streamed.count(b"secret"), body.count(b"secret")) == ((2, 3) if shown else (0, 0))
