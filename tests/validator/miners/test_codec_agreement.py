"""The codecs are agreed with each miner, and substitutes change nothing but the number of bytes."""

from dataclasses import dataclass, field

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from fedgpt2.config import Codec, ValidatorConfig
from fedgpt2.miner.answer_encoding import ComputeResult, describe
from fedgpt2.miner.order_checks import Plan
from fedgpt2.miner.workspace import Workspace
from fedgpt2.network.link.blobs import Blob
from fedgpt2.network.link.connected_miner import ConnectedMiner, Substitutes
from fedgpt2.network.link.contribution_checks import Receiver
from fedgpt2.network.link.interface import SOFTWARE
from fedgpt2.protocol.messages import Envelope, Info, encode
from fedgpt2.training import codec
from fedgpt2.validator.miners.compatibility import differences, substitutes, unsupported
from tests.validator.conftest import MINERS, with_settings
from tests.validator.rounds import run_whole_round

LAN = Codec(state="fp32", gradient="int4", update="int4")
DENSE = ("fp32", "bf16")


def info(state=DENSE, gradient=DENSE, updates=None, strategies=("mean_gradient",), package="other 1"):
    return Info(
        hotkey=MINERS[0],
        versions=(1,),
        package=package,
        state_codecs=tuple(state),
        gradient_codecs=tuple(gradient),
        strategies=strategies,
        message_bytes=1 << 20,
        challenge="0" * 64,
        **({} if updates is None else {"ext": {"update_codecs": list(updates), "log": True}}),
    )


@pytest.mark.parametrize(
    ("run", "miner", "expected"),
    [
        (LAN, info(), Substitutes("fp32", "bf16")),
        (Codec(gradient="int8"), info(gradient=["int4", "fp32", "bf16"]), Substitutes(None, "bf16")),
        (LAN, info(["fp32"], ["fp32"]), Substitutes("fp32", "fp32")),
        (LAN, info(gradient=["unknown", "fp32", "int8"], updates=["int4"]), Substitutes(None, "int8")),
        (LAN, info(gradient=["int4"], updates=["int8"]), Substitutes("fp32", None)),
        (Codec(state="int8", gradient="bf16"), info(), Substitutes("fp32", None)),
        (Codec(state="bf16", gradient="bf16"), info(["bf16"], ["bf16"]), Substitutes()),
    ],
)
def test_a_miner_gets_the_shortest_codecs_that_lose_nothing(run, miner, expected):
    assert unsupported(ValidatorConfig(codec=run), miner) is None
    assert "data scheme 2" in unsupported(ValidatorConfig(codec=run), miner, scheme=2)
    assert substitutes(run, miner) == expected


def offers(role):
    return st.sets(st.sampled_from([*codec.names(role), "unknown"]))


@pytest.mark.slow
@settings(derandomize=True, max_examples=200, deadline=None)
@given(
    st.builds(
        Codec,
        state=st.sampled_from(codec.names("state")),
        gradient=st.sampled_from(codec.names("gradient")),
        update=st.sampled_from(["none", *codec.names("update")]),
    ),
    st.builds(info, offers("state"), offers("gradient"), st.none() | offers("update")),
)
def test_a_miner_is_asked_only_for_what_it_offers_and_fp32_is_enough(run, miner):
    exact = codec.get(run.gradient, "gradient")
    if unsupported(ValidatorConfig(codec=run), miner):
        assert not {"fp32"} <= {*miner.state_codecs} & {*miner.gradient_codecs}
        return
    used = substitutes(run, miner)
    assert (used.state or run.state) in miner.state_codecs
    assert used.state or run.update in ("none", *miner.update_codecs)
    assert (used.gradient or run.gradient) in miner.gradient_codecs
    assert codec.get(used.gradient or run.gradient, "gradient").relative_error <= exact.relative_error


@pytest.mark.parametrize(
    ("miner", "lacks"),
    [(info(strategies=("streaming",)), "strategy mean_gradient"), (info(gradient=["int4"]), "gradients in int8")],
)
def test_what_has_no_substitute_is_named(miner, lacks):
    why = unsupported(ValidatorConfig(codec=Codec(gradient="int8")), miner)
    assert f"other 1, which does not support {lacks}" in why


def test_the_notice_names_the_software_and_each_substitute():
    line = differences(LAN, info(package="fedgpt2 0.1.0"))
    assert all(part in line for part in ("fedgpt2 0.1.0", "fp32 instead of updates in int4", "bf16 instead of int4"))
    assert "no work log" in line
    assert differences(LAN, info(gradient=["int4"], updates=["int4"], package=SOFTWARE)) is None


@dataclass
class NoiseMiner:
    """A link to a miner that receives the weights, checks their digest, and answers with noise drawn from `seed`."""

    miner: ConnectedMiner
    seed: int
    workspace: Workspace | None = None
    received: list = field(default_factory=list)  # for each order: the codecs of the weights

    async def offer(self, issued, blobs, traffic, lease):
        order, schema = issued.order, issued.order.model.schema()
        self.workspace = self.workspace or Workspace(schema, 1 << 20)
        expected = self.workspace.expect(Plan(order, issued.work_id, schema))
        state = [incoming for incoming in expected if incoming.ref in order.state]
        for incoming in state:
            await transfer(blobs[incoming.ref.digest], incoming)
        self.received.append([incoming.ref.codec for incoming in state])
        weights = self.workspace.weights(order.parent).flat
        noise = torch.randn(weights.shape, generator=torch.Generator().manual_seed(10 * order.round + self.seed))
        body = codec.get(order.answer_codecs[-1], "gradient").encode(schema, noise / 1000)
        blob = Blob.of(order.answer_codecs[-1], body.header, body.data)
        answer = encode(describe(order, issued.work_id, ComputeResult(9.0, issued.tokens, 0.1), blob.ref)).decode()
        receiver = Receiver(issued, 1 << 20, traffic, lease, verify=lambda *_: True)
        envelope = Envelope(kind="contribution", payload=answer, signer=order.receiver, signature="0" * 128)
        return receiver.contribution(await transfer(blob, receiver.answer(envelope)))

    async def deliver(self, receipt):
        pass


async def transfer(blob, incoming):
    for part in blob.slices():
        incoming.feed(part)
    return await incoming.finish()


@pytest.fixture
def train(running, config, tmp_path):
    """Two rounds in the codecs of `lan`, by miners given as (substitutes, seed); returns the records and the links."""

    async def run(name, miners):
        changes = {"run": {"dir": str(tmp_path / name), "eval_every": 9}, "aggregation": {"rule": "default"}}
        (tmp_path / name).mkdir()
        (tmp_path / name / "evaluation.key").write_text("ab" * 32)  # all runs have the same text in the loss gate
        links = [NoiseMiner(ConnectedMiner(MINERS[i], f"m{i}", used), seed) for i, (used, seed) in enumerate(miners)]
        with running(with_settings(config, codec=LAN, checkpoint={"every": 9}, **changes), {}) as context:
            for link in links:
                context.collector.connect(link)
            records = [await run_whole_round(context, number) for number in (1, 2)]
            await context.collector.close()
        assert all(miner.admitted for record in records for miner in record.miners)
        return records, links

    return run


@pytest.mark.slow
async def test_miners_with_only_fp32_change_neither_the_weights_nor_anybodys_share(train):
    usual, _ = await train("usual", [(Substitutes(), seed) for seed in range(4)])
    plain = Substitutes("fp32", "fp32")
    mixed, links = await train("mixed", [(plain, 0), (Substitutes(), 1), (plain, 2), (Substitutes(), 3)])
    assert [link.received for link in links[:2]] == [[["fp32"], ["fp32"]], [["fp32"], ["int4"]]]
    assert usual[0].model != usual[1].model
    for one, other in zip(usual, mixed, strict=True):
        assert one.model == other.model
        assert [(each.norm, each.weight) for each in one.miners] == [(each.norm, each.weight) for each in other.miners]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["fp32", "bf16"])
async def test_a_copy_in_another_codec_is_still_a_copy(train, name):
    records, _ = await train("run", [*((Substitutes(), seed) for seed in range(3)), (Substitutes("fp32", name), 0)])
    for record in records:
        original, *others, copy = record.miners
        assert copy.cluster is not None
        assert copy.cluster == original.cluster
        assert copy.cluster not in [each.cluster for each in others]
