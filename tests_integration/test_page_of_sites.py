"""The live page of a run with sites, on a phone and a laptop."""

import asyncio
import re
from concurrent.futures import Future

from playwright.sync_api import expect
from tests.support.site_records import ADA, HOST, NAMES, START, TINY, site_round
from tests.support.waiting import TIMEOUT

from fedgpt2.api.background_loop import Background
from fedgpt2.config import Dashboard
from fedgpt2.reporting.dashboard.live_run import LiveRun
from fedgpt2.reporting.dashboard.server import serve
from fedgpt2.reporting.observe.observer import Waiting
from fedgpt2.system.free_ports import free_ports
from fedgpt2.validator.sites.notices import hold_up_line
from tests_integration.test_page_of_friends import check_widths


def test_the_page_shows_each_sites_size_and_loss_and_whom_the_run_waits_for(browser, request):
    ready = Future()

    async def with_sites(stop):
        run = LiveRun(has_sites=True)
        for hotkey, name in NAMES.items():
            run.named(hotkey, name)
        run.started(START)
        async with serve(run, Dashboard(*free_ports(1))) as address:
            ready.set_result((run, asyncio.get_running_loop().call_soon_threadsafe, address))
            await stop.wait()

    request.addfinalizer(Background(with_sites).stop)
    run, soon, address = ready.result(TIMEOUT)
    faults = []
    with browser.new_page() as page:
        page.on("pageerror", lambda error: faults.append(str(error)))
        page.goto(address)
        rows = {hotkey: page.locator(".sites tbody tr", has_text=name) for hotkey, name in NAMES.items()}
        expect(rows[HOST]).to_contain_text("1,500", timeout=1000 * TIMEOUT)

        soon(run.round_done, site_round(1, {HOST: 3.25, ADA: 4.5}))
        soon(run.round_done, site_round(2))
        soon(run.waiting, Waiting(hold_up_line(3, [TINY], []), 3, {TINY: TINY}, is_held_up=True))
        expect(rows[TINY]).to_contain_text(re.compile("awaited.*only trains"), timeout=1000 * TIMEOUT)
        expect(rows[ADA]).to_contain_text(re.compile(r"4\.500.*round 1.*6\.000"))
        expect(rows[ADA]).not_to_contain_text("awaited")
        expect(page.locator("#state")).to_contain_text("waiting for Tiny")
        text = page.locator("body").inner_text()
        assert not re.search(r"(?i)miner|audit|\brank|\brating|\bpay|streaming|\.csv", text)
        check_widths(page, "sites")

        soon(run.round_done, site_round(3, {HOST: 3.0, ADA: 4.25}))
        expect(rows[ADA]).to_contain_text("4.250", timeout=1000 * TIMEOUT)
        expect(rows[TINY]).not_to_contain_text("awaited")
        assert faults == []
