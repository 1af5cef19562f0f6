"""A miner streams only if its device has the room, and one that cannot follow a typed setting is named."""

import pytest
from msgspec import structs

from fedgpt2.config import Axons, Limits, Optimizer, Round, ValidatorConfig
from fedgpt2.config.defaults import resolve
from fedgpt2.miner.service import Miner
from fedgpt2.model.device import memory
from fedgpt2.protocol.identity.trusted_keys import KeyBook
from fedgpt2.run.ledger.receipts import Outbox
from fedgpt2.system.storage.buffer_pools import MemoryPool
from fedgpt2.validator.miners.collector import Collector
from fedgpt2.validator.miners.compatibility import can_log_states, can_stream, limits_of_steps, unsupported
from fedgpt2.validator.miners.discovery import Discovery
from tests.miner.conftest import corpus, rig, signers, source  # noqa: F401
from tests.support.waiting import TIMEOUT


@pytest.fixture(autouse=True)
def offers_steps(monkeypatch):
    monkeypatch.setattr(Miner, "strategies", ("mean_gradient", "streaming"))
    monkeypatch.setattr("fedgpt2.miner.service.physical_memory", lambda: 64 * 10**9)
    monkeypatch.setattr(memory, "usable_memory", lambda _device: 24 * 10**9)


@pytest.mark.parametrize(("gigabytes", "streams"), [(4, False), (8, True)])
async def test_gpt2_small_streams_only_on_a_device_with_room(rig, signers, monkeypatch, gigabytes, streams):  # noqa: F811
    monkeypatch.setattr(memory, "usable_memory", lambda _device: gigabytes * 10**9)
    config = resolve(ValidatorConfig())
    notices = []
    collector = Collector(signers[1], Outbox(), MemoryPool().lease, print, wait_seconds=TIMEOUT)
    async with rig() as running:
        discovery = Discovery(
            running.session,
            signers[1],
            Axons(),
            Limits(),
            KeyBook({}),
            collector,
            codecs=config.codec,
            notice=notices.append,
            record=lambda *_: None,
            check_miner=lambda info, _: unsupported(config, info),
            run=config,
        )
        discovery.follow([running.address])
        (miner,) = await collector.present(1)
        await collector.close()
    assert miner.streams == streams
    assert miner.reads_optimizer
    assert any("only gradients" in line for line in notices) != streams


@pytest.mark.parametrize(
    ("card", "host", "streams", "shows_states"),
    [
        (3.5, 8, True, True),
        (3.5, 3.4, True, False),
        (3.5, 3, False, False),
        (2.5, 8, False, False),
        (3.5, 0, False, False),
    ],
)
async def test_a_miner_with_a_card_needs_room_in_both_memories(rig, card, host, streams, shows_states):  # noqa: F811
    config = resolve(ValidatorConfig())
    async with rig() as running:
        info = await running.validator().client.introduce()
    memories = {"memory": int(card * 1e9), "host_memory": int(host * 1e9) or None, "states": True}
    info = structs.replace(info, ext=info.ext | memories)
    assert (can_stream(config, info), can_log_states(config, info)) == (streams, shows_states)
    assert any("only gradients" in line for line in limits_of_steps(config, info)) != streams


@pytest.mark.parametrize(
    ("settings", "named"),
    [
        ({}, ""),
        ({"optimizer": Optimizer(clip=0.5), "round": Round(streaming="off")}, ""),
        ({"optimizer": Optimizer(clip=0.5, weight_decay=0.0)}, "--optimizer.clip"),
    ],
)
async def test_a_miner_that_reads_no_optimizer_settings_takes_part_and_what_it_ignores_is_named(rig, settings, named):  # noqa: F811
    config = resolve(ValidatorConfig(**settings))
    async with rig() as running:
        info = await running.validator().client.introduce()
    minimal = structs.replace(
        info, ext={key: each for key, each in info.ext.items() if key not in ("optimizer", "memory")}
    )
    words = " ".join(limits_of_steps(config, minimal)).split()
    assert [word for word in words if word.startswith("--")] == named.split()
    assert unsupported(config, minimal) is None
    assert limits_of_steps(config, info) == []
