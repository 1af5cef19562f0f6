"""The live pages of `train`, `validator` and `demo`, as real programs serve them one after another."""

import re
import socket
from contextlib import closing, suppress

import pytest
from playwright.sync_api import expect
from tests.federation.program import wait_until
from tests.federation.test_sites_keep_their_data import write_base
from tests.support.sites import code_in

from fedgpt2.system.free_ports import free_ports
from tests_integration.screens import SMALL, Desk, check_phone, link_of, tile

QUICK = ("--optimizer.batch", 96, "--run.eval_windows", 6)


@pytest.fixture
def desk(browser, tmp_path):
    with closing(Desk(browser, tmp_path)) as opened:
        yield opened


def alone(desk, name, *flags):
    data = ("--data.source", desk.text("own.txt"), "--model.vocabulary", 280, "--run.patience", 0)
    return desk.start(name, "train", *SMALL, *QUICK, *data, "--run.dir", name, "--validator.port", 0, *flags)


def has_rounds(page):
    expect(tile(page, "Round").locator("strong")).to_have_text(re.compile(r"\d+"))


def test_an_open_page_forgets_its_run_for_a_protected_one_whose_host_sees_its_own_loss(desk):
    port, door = free_ports(2)
    first = alone(desk, "first", "--rounds", 100_000, "--dashboard.port", port)
    page = desk.page_of(first)
    expect(page.locator(".u-legend")).to_contain_text("training loss")
    first.interrupt()

    write_base(desk.folder / "base", {"system message": "", "variable": "calm"})
    for name in ("host", "depot"):
        rows = (f"Question {number} of {name}?,answer {number % 3}\n" for number in range(200))
        (desk.folder / f"{name}.csv").write_text("question,answer\n" + "".join(rows))
    own = ("--privacy.epsilon", 400, "--device", "cpu", "--run.threads", 1)
    host = desk.start(
        *("host", "train", *own, "--data.source", "host.csv", "--data.sites", 2, "--epochs", 2, "--run.dir", "second"),
        *("--model.init", "base", "--lora.rank", 2, "--base.share", "--dashboard.port", port),
        *("--validator.host", "127.0.0.1", "--validator.port", door),
    )
    expect(page.locator("#state")).to_contain_text("waiting for 1 more")
    expect(page.locator(".uplot")).to_have_count(0)
    assert "--privacy.epsilon" not in link_of(host)

    agreed = ("--terms.code", code_in(host.out))
    desk.start("depot", *link_of(host)[:2], *own, *agreed, "--data.own", "depot.csv", "--name", "depot")
    host.ended()
    last = re.search(r"and is (\S+) now", host.out)[1]
    stored = desk.dashboard("second")
    expect(tile(stored, "Your validation loss")).to_contain_text(last)
    for each in (page, stored):
        expect(each.locator("#state")).to_contain_text("finished")
        expect(tile(each, "Epochs")).to_contain_text("2.0of 2")
        expect(each.locator(".u-legend")).to_contain_text("your validation loss")
        expect(each.locator(".sites")).to_contain_text(re.compile(r"Rows.*about \d+"))
        assert not re.search(r"(?i)sequence|0 tokens|training loss", each.locator("main").inner_text())
    check_phone(stored, "protected")


def test_a_page_for_other_machines_needs_its_token_once(desk):
    (port,) = free_ports(1)
    flags = ("--rounds", 100_000, "--dashboard.host", "0.0.0.0", "--dashboard.port", port)
    host = alone(desk, "run", *flags)
    token = host.wait_for("live page: ").partition("?")[2]
    expect(desk.tab(f"http://127.0.0.1:{port}/").locator("body")).to_contain_text("with its token")
    page = desk.tab(f"http://127.0.0.1:{port}/?{token}")
    assert token not in page.url
    has_rounds(page)

    host.interrupt()
    expect(page.locator("#state")).to_contain_text("stopped")
    alone(desk, "run", *flags)
    expect(page.locator("#state")).to_have_attribute("data-status", "training")


def test_a_restart_whose_usual_port_is_taken_prints_its_new_address(desk):
    alone(desk, "run", "--rounds", 2, "--dashboard.port", 0).ended()
    with socket.socket() as other:
        other.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        with suppress(OSError):  # another program has it already
            other.bind(("127.0.0.1", 8090))
            other.listen()
        pages = desk.page_of(alone(desk, "run", "--rounds", 100_000)), desk.dashboard("run", flags=())
        for page in pages:
            assert ":8090" not in page.url
            expect(page.locator("#state")).to_have_attribute("data-status", "training")
            expect(tile(page, "Round")).to_contain_text("of 100000")


def test_a_run_with_a_friend_shows_that_she_helps_leaves_and_is_back(desk):
    port, door = free_ports(2)
    doors = ("--validator.host", "127.0.0.1", "--validator.port", door, "--dashboard.port", port)
    host = alone(desk, "run", "--rounds", 100_000, "--data.share", *doors)
    pages = desk.page_of(host), desk.dashboard("run")
    join = (*link_of(host), "--name", "Ada", *SMALL[2:])
    friend = desk.start("friend", *join)
    for page in pages:
        expect(page.locator("main")).to_contain_text(join[1])
        expect(page.locator(".miners")).to_contain_text("Ada")
    friend.interrupt()
    for page in pages:
        expect(page.locator("ol")).to_contain_text("has left")
    desk.start("friend", *join)
    for page in pages:
        expect(page.locator("ol")).to_contain_text("is back")
        expect(page.locator("ol")).not_to_contain_text("has left")
    check_phone(pages[0], "friends")


def test_the_page_of_a_validator_finds_its_miners_and_outlives_it(desk):
    port, axon = free_ports(2)
    desk.start("miner", "miner", *SMALL[2:], "--data.source", "sample", "--axon.port", axon, "--name", "Ada")
    validator = desk.start(
        *("validator", "validator", *SMALL, *QUICK, "--data.source", "sample", "--axons", axon),
        *("--wallet.name", "validator", "--run.dir", "run", "--dashboard.port", port),
    )
    page = desk.page_of(validator)
    expect(page.locator(".miners tbody a")).to_have_text("Ada")
    page.get_by_role("searchbox").fill("Bob")
    expect(page.locator("main")).to_contain_text("No miner matches “Bob”")
    page.get_by_role("searchbox").fill("ad")
    expect(page.locator("main")).not_to_contain_text("No miner matches")

    validator.interrupt()
    expect(page.locator("#state")).to_contain_text(validator.wait_for("stopped after round"))
    expect(page.locator("#next code")).to_contain_text("fedgpt2 export --run.dir run")
    check_phone(page, "validator")
    page.locator(".miners tbody a").click()
    expect(page.locator("main")).to_contain_text("program has ended")
    expect(page.locator("section:visible")).to_have_count(0)
    check_phone(page, "miner")
    page.get_by_role("link", name="Settings").click()
    check_phone(page, "settings")


def test_a_demo_is_finished_also_when_it_is_opened_again(desk):
    (port,) = free_ports(1)
    demo = desk.start("demo", "demo", "--seconds", 1, "--run.dir", "demo", "--dashboard.port", port)
    live = desk.page_of(demo)
    wait_until(lambda: demo.exit_code(0) is not None, "the demo's end")
    stored = desk.dashboard("demo")
    for page in (live, stored):
        expect(page.locator("#state")).to_contain_text(demo.wait_for("finished after round"))
        expect(page.locator("#next code")).to_contain_text("fedgpt2 export --run.dir demo")
        expect(tile(page, "Validation loss")).to_contain_text(f"after round {desk.rounds('demo')[0]}")
    check_phone(stored, "demo")
