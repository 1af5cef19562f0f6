"""Names that a run gives and this version does not know: one line, exit code 2, before anything is opened."""

import pytest

from fedgpt2.cli.parsing import parse
from fedgpt2.config import Aggregation, Axons, Codec, ValidatorConfig
from fedgpt2.errors import UsageError
from fedgpt2.event_loop import Stop
from fedgpt2.validator.miners.ports import addresses_of
from fedgpt2.validator.program import lead


@pytest.mark.parametrize(
    ("settings", "said"),
    [
        ({"codec": Codec(state="zip")}, "--codec.state zip: no such codec; one of fp32, bf16"),
        ({"codec": Codec(gradient="zip")}, "--codec.gradient zip: no such codec; one of fp32, bf16"),
        ({"aggregation": Aggregation(rule="zip")}, "--aggregation.rule zip: no such rule; one of mean"),
    ],
)
async def test_an_unknown_name_is_one_line(settings, said) -> None:
    config = ValidatorConfig(device="cpu", axons=Axons(addresses=("8091",)), **settings)
    with pytest.raises(UsageError, match=said) as caught:
        await lead(config, Stop(), None)
    assert caught.value.exit_code == 2


@pytest.mark.parametrize(
    ("mistake", "said", "corrected"),
    [
        ("--validator.invite", "such as --validator.port 8089", "--validator.port 8089"),
        ("--validator.invite --chain.netuid 1 --chain.network test", "leave it out", "--validator.invite false"),
        ("--axons 8091 --axons.own 8092", "that --axons lacks", "--axons 127.0.0.1:8092"),
    ],
)
def test_settings_for_miners_that_do_not_fit(mistake, said, corrected) -> None:
    with pytest.raises(UsageError, match=said):
        addresses_of(parse(ValidatorConfig(), mistake.split(), prog=""))
    addresses_of(parse(ValidatorConfig(), f"{mistake} {corrected}".split(), prog=""))
