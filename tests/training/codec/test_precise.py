"""Which codecs keep the weak directions of a gradient."""

from fedgpt2.training import codec


def test_floats_do_and_few_bits_do_not():
    names = ("fp32", "bf16", "int4", "fragment0of6x4")
    assert [codec.is_precise(codec.get(name, "gradient")) for name in names] == [True, True, False, False]
