"""A host and a friend behind routers, as real processes, with the link that the host prints."""

import signal
import time
from statistics import median

import pytest
from tests.internet.homes import PAIRS, PUBLIC, RELAY, two_homes, why_impossible

import fedgpt2

pytestmark = pytest.mark.skipif(why_impossible() is not None, reason=why_impossible() or "")

QUIET = ("--run.threads", 1, "--log.format", "lines")
TRAIN = ("train", "--data.source", "sample", "--model.preset", "tiny", "--data.share", "--validator.share_model")
LINK = r"fedgpt2://\S+(?=\s)"
ADMITTED = "has learnt from your"
MINUTE = 60


def host_in(homes, *flags):
    return homes.start("host", "fedgpt2", *TRAIN, "--run.dir", "run", "--run.patience", 0, *QUIET, *flags)


def friend_in(homes, link):
    return homes.start("friend", "fedgpt2", "join", link, "--name", "Ada", *QUIET)


def at_work(homes):
    """Return a host with a relay, and a friend whose work it admits."""
    host = host_in(homes, "--validator.relay", RELAY)
    friend = friend_in(homes, host.wait_for(LINK)[0])
    friend.wait_for(ADMITTED)
    return host, friend


def seconds_until_admitted(friend):
    """Return when the friend's answer to a new order is admitted."""
    began = time.monotonic()
    friend.wait_for(rf"(?s)sequences? from.*{ADMITTED}", 3 * MINUTE, after=len(friend.output))
    seconds = time.monotonic() - began
    print(f"the friend works again after {seconds:.0f} s")
    return seconds


def gets_the_model(homes, host, friend):
    host.process.send_signal(signal.SIGINT)
    friend.wait_for("fedgpt2 sample")
    assert host.process.wait(MINUTE) == 0
    friend.process.send_signal(signal.SIGINT)
    assert friend.process.wait(MINUTE) == 0
    assert "Traceback" not in host.output + friend.output
    (kept,) = (homes.folder / "friend").glob("models/*/model.safetensors")
    return kept.read_bytes() == (homes.folder / "host/run/export/model.safetensors").read_bytes()


@pytest.mark.parametrize("routers", PAIRS, ids="-".join)
def test_a_friend_trains_and_gets_the_model(tmp_path, routers):
    with two_homes(tmp_path, routers) as homes:
        homes.start_relay()
        host, friend = at_work(homes)
        for program in (host, friend):
            program.wait_for(rf"(?s)third party's relay.*connected, {PAIRS[routers]}")
        assert gets_the_model(homes, host, friend)
        assert homes.sent("stray") == 0


def test_nothing_contacts_a_relay_or_a_router_until_invite_switches_that_on(tmp_path):
    with two_homes(tmp_path) as homes:
        homes.start_relay()
        host = host_in(homes)
        host.wait_for("--validator.relay public")
        friend = friend_in(homes, host.wait_for(LINK)[0])
        friend.wait_for("private address")
        friend.kill()

        homes.forward_port(8089)
        forwarded = homes.start("host", "fedgpt2", "invite", "--run.dir", "run", "--address", f"{PUBLIC['host']}:8089")
        friend = friend_in(homes, forwarded.wait_for(LINK)[0])
        friend.wait_for(ADMITTED)
        friend.kill()
        assert [homes.sent(kind) for kind in ("relay", "mapping", "stray")] == [0, 0, 0]

        relayed = homes.start("host", "fedgpt2", "invite", "--run.dir", "run", "--relay", RELAY)
        friend = friend_in(homes, relayed.wait_for(LINK)[0])
        friend.wait_for(ADMITTED)
        assert gets_the_model(homes, host, friend)
        assert homes.sent("relay") > 0
        assert homes.sent("mapping") > 0


def test_the_link_outlasts_a_killed_host_and_its_move_to_another_network(tmp_path):
    with two_homes(tmp_path) as homes:
        homes.start_relay()
        host, friend = at_work(homes)
        host.kill()
        host = host_in(homes)
        assert seconds_until_admitted(friend) < MINUTE
        homes.move_host()
        time.sleep(1)  # for what was under way
        assert seconds_until_admitted(friend) < MINUTE
        assert "no longer" not in host.output


def test_the_link_outlasts_five_minutes_without_the_relay(tmp_path):
    with two_homes(tmp_path, ("symmetric", "symmetric")) as homes:
        relay = homes.start_relay()
        host, friend = at_work(homes)
        relay.kill()
        time.sleep(5 * MINUTE)
        assert "cannot be reached" in host.output
        homes.start_relay()
        assert seconds_until_admitted(friend) < MINUTE


def test_a_flood_of_strangers_holds_up_no_round(tmp_path):
    def rounds_of(seconds):
        run = fedgpt2.open_run(tmp_path / "host" / "run")
        done = len([*run.records()])
        time.sleep(seconds)
        return [*run.records()][done:]

    with two_homes(tmp_path, ("symmetric", "symmetric")) as homes:
        homes.start_relay()
        host, _ = at_work(homes)
        calm = rounds_of(30)
        flood = homes.start("internet", "tests.internet.flood", host.wait_for(LINK)[0])
        flood.wait_for("called")
        flooded = rounds_of(30)
        calls = flood.output.count("called")

    lengths = [[record.seconds.total for record in records] for records in (calm, flooded)]
    print(f"{calls} calls; median and longest round:", [(median(each), max(each)) for each in lengths])
    assert calls > 1000
    assert all(len(record.miners) == 2 and all(miner.admitted for miner in record.miners) for record in flooded)
    assert max(lengths[1]) < 2 * max(lengths[0])
    assert host.output.count("was refused") <= 5
