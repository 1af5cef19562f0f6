"""A validator and miners in this process, over sockets: what both sides say, and who waits for whom."""

from contextlib import ExitStack

import pytest
import torch
from peft import AutoPeftModelForCausalLM

import fedgpt2
from fedgpt2.api.background_loop import Background
from fedgpt2.api.language_model import open_any
from fedgpt2.api.settings import from_python
from fedgpt2.api.validator import serve_validator
from fedgpt2.config import Model, ValidatorConfig
from fedgpt2.config.model import preset_of
from fedgpt2.errors import BaseModelError
from fedgpt2.network.link.interface import SOFTWARE
from fedgpt2.protocol.messages import Info
from fedgpt2.validator.miners.compatibility import why_left_out
from tests.api.test_join import Seen, until
from tests.model.families.any_type import assert_same_logits
from tests.model.families.conftest import examined_here  # noqa: F401
from tests.model.families.test_published import save_published
from tests.model.lora.bases import adapted

pytestmark = pytest.mark.usefixtures("short_samples")


class Group(ExitStack):
    def __init__(self, folder, text):
        super().__init__()
        self.folder = folder
        self.data = {"source": text, "cache": text.parent / "cache"}

    def miner(self, name, **settings):
        seen = Seen()
        home = self.folder / name
        own = {"wallet": {"path": home}, "run": {"dir": home, "threads": 1}, "axon": {"port": 0}, "keep": home / "kept"}
        seen.miner = fedgpt2.start_miner(device="cpu", data=self.data, observer=seen, **own | settings)
        self.enter_context(seen.miner)
        return seen

    def host(self, init, *miners, **more):
        seen = Seen()
        settings = {
            "device": "cpu",
            "axons": [each.miner.address for each in miners],
            "wallet": {"path": self.folder / "wallets"},
            "model": {"init": str(init)},
            "lora": {"rank": 2},
            "data": self.data | {"windows": 2},
            "run": {"dir": self.folder / "run", "threads": 1, "eval_windows": 2},
            "ranking": {"rule": "off"},
        }
        config = from_python(ValidatorConfig(), None, settings | more)
        seen.program = Background(lambda stop: serve_validator(config, stop, seen))
        self.callback(seen.program.stop)
        return seen


@pytest.fixture
def group(tmp_path, words):
    with Group(tmp_path, words) as opened:
        yield opened


@pytest.mark.slow
def test_a_friend_gets_a_shared_base_and_at_the_end_the_adapter(group, base, tmp_path):
    friend = group.miner("friend")
    host = group.host(base, friend, rounds=3, base={"share": True}, validator={"share_model": True})
    host.program.ended.result()
    assert host.said("from this machine")
    assert friend.said("receiving the base model")
    (kept,) = tmp_path.glob("friend/kept/*")
    assert torch.equal(open_any(kept).network.weights.flat, open_any(tmp_path / "run").network.weights.flat)


@pytest.mark.slow
def test_both_sides_say_once_why_a_base_cannot_be_used(group, base, monkeypatch):
    monkeypatch.setattr("fedgpt2.miner.base_models._RETRY_SECONDS", 0.0)
    miners = {"--base.share": group.miner("plain"), "--base.max_gb": group.miner("strict", base={"max_gb": 1e-6})}
    with monkeypatch.context() as patch:
        patch.setattr("fedgpt2.model.device.memory.usable_memory", lambda _device: 100_000)
        miners["--lora.bits 4"] = group.miner("small")
    host = group.host(base, *miners.values())
    until(lambda: all(map(host.said, miners)))
    for advice, miner in miners.items():
        assert [sum(advice in line for line in side.lines) for side in (miner, host)] == [1, 1]


@pytest.mark.slow
def test_only_the_miner_sees_the_text_of_a_failure_with_the_base(group, base, monkeypatch):
    def begin(*_arguments):
        raise BaseModelError("/home/marker-5e1f is not readable")

    monkeypatch.setattr("fedgpt2.miner.base_models.BaseFetch.begin", begin)
    miner = group.miner("friend")
    host = group.host(base, miner)
    until(lambda: host.said("cannot use the base model"))
    assert miner.said("marker-5e1f")
    assert not host.said("marker-5e1f")


@pytest.mark.slow
def test_an_order_without_an_accepted_offer_is_refused(group, base, monkeypatch):
    async def skip(*_arguments):
        """A validator that hopes that the miner has the base."""

    miner = group.miner("owner", base={"allow": [str(base)]})
    with monkeypatch.context() as patch:
        patch.setattr("fedgpt2.validator.miners.base_supply.BaseSupply.provide", skip)
        host = group.host(base, miner, rounds=3)
        until(lambda: host.said("no_base"))
        assert not host.rounds
    host.program.ended.result()
    assert len(host.rounds) == 3


@pytest.mark.parametrize(("package", "advice"), [("fedgpt2 0.2.0", "update"), (SOFTWARE, "bitsandbytes")])
def test_a_miner_without_adapters_is_told_what_to_do(base, package, advice):
    abilities = {"versions": (1,), "state_codecs": (), "gradient_codecs": (), "strategies": (), "message_bytes": 0}
    info = Info(hotkey="", package=package, challenge="", ext={"architectures": ["gpt2", "llama"]}, **abilities)
    line = why_left_out(ValidatorConfig(model=Model(preset_of(adapted(base)))), info, None)
    assert "adapters" in line
    assert advice in line


@pytest.mark.slow
@pytest.mark.usefixtures("examined_here")
@pytest.mark.usefixtures("in_fp32")
def test_peft_opens_a_friends_adapter_on_a_shared_base_that_also_reads_images(group, tmp_path):
    friend = group.miner("friend")
    base = save_published(tmp_path / "whole", "gemma4")
    group.host(base, friend, rounds=1, base={"share": True}, validator={"share_model": True}).program.ended.result()
    (kept,) = tmp_path.glob("friend/kept/*")
    assert_same_logits(open_any(kept).network, AutoPeftModelForCausalLM.from_pretrained(kept))
