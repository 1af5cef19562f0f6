"""The live page while a round stalls, in a browser whose clock is wrong."""

import asyncio
import time
from concurrent.futures import Future

from playwright.sync_api import expect
from tests.support.records import miner_record, round_record
from tests.support.waiting import TIMEOUT

from fedgpt2.api.background_loop import Background
from fedgpt2.config import Dashboard
from fedgpt2.reporting.dashboard.live_run import LiveRun
from fedgpt2.reporting.dashboard.server import serve
from fedgpt2.reporting.observe.observer import RunStart, Waiting
from fedgpt2.system.free_ports import free_ports

ADA = miner_record("a")


def test_a_stall_is_marked_with_who_is_awaited_until_the_round_ends(browser, request):
    ready = Future()

    async def stalled(stop):
        run = LiveRun()
        run.started(RunStart(rounds=10))
        run.named(ADA.hotkey, "Ada")
        run.round_done(round_record(1, [ADA]))
        run.waiting(Waiting(f"round 2: waiting for {ADA.axon}", 2, {ADA.hotkey: ADA.axon}))
        async with serve(run, Dashboard(*free_ports(1))) as address:
            ready.set_result((run, asyncio.get_running_loop(), address))
            await stop.wait()

    request.addfinalizer(Background(stalled).stop)
    run, loop, address = ready.result(TIMEOUT)
    with browser.new_page() as page:
        page.clock.install(time=time.time() - 5 * 3600)
        page.goto(address)
        state = page.locator("#state")
        expect(state).to_have_class("stalled", timeout=1000 * TIMEOUT)
        expect(state).to_contain_text("waiting for Ada")
        expect(page.locator(".miners")).to_contain_text("awaited")

        page.clock.set_fixed_time(time.time())
        loop.call_soon_threadsafe(run.round_done, round_record(2, [ADA]))
        expect(state).to_have_class("live", timeout=1000 * TIMEOUT)
        expect(state).not_to_contain_text("Ada")
        expect(page.locator(".miners")).not_to_contain_text("awaited")
        expect(page.locator(".tiles")).to_contain_text("12 s left")
        expect(page.locator(".tiles")).to_contain_text("≈ 15 s")
