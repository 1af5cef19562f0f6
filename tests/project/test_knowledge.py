"""Only the model's own rooms know an architecture, and only a codec knows what it is like."""

import ast
import re
import subprocess
import sys

import pytest

from fedgpt2.config import PRESETS
from fedgpt2.training.codec import CODECS
from tests.support.sources import sources, trees

TENSOR_NAME = r"\b(wte|wpe|ln_[12f]|c_attn|c_proj|c_fc|lm_head)\b|[\"']h\.[{\d\"']"
BLOCK_SIZE = r"n_embd\s*\*\*\s*2|\b12 \* (\w+\.n_|c\b)"
GPT2_MODULE = r"model\.gpt2(_spec)? import (?!uniform_weights$)"  # `conformance` tests miners with a GPT-2
PRECISION = re.compile("precision", re.IGNORECASE)  # of arithmetic, which has the same two names


@pytest.mark.parametrize("pattern", [TENSOR_NAME, BLOCK_SIZE, GPT2_MODULE], ids=["names", "sizes", "imports"])
def test_no_other_room_knows_the_architecture(pattern):
    others = sources("model")
    assert [str(path) for path in others if re.search(pattern, path.read_text(), re.MULTILINE)] == []


def test_a_spec_needs_no_torch():
    code = (
        "import sys; from fedgpt2.config import PRESETS\n"
        "assert PRESETS['small'].spec().parameters == 124_439_808\n"
        "assert not {'torch', 'numpy'} & sys.modules.keys()"
    )
    subprocess.run([sys.executable, "-c", code], check=True)


def test_the_spec_of_gpt2_counts_as_the_scaling_laws_do():
    """Kaplan et al. 2020, table 1; here with the output head, and attention without its mask."""
    spec = PRESETS["small"].spec()
    assert spec.count("matrix", layer=3) == 12 * 768**2
    assert spec.flops(1024) == 6 * (12 * 12 * 768**2 + 50257 * 768 + 2 * 12 * 1024 * 768)
    assert spec.names("embedding") == (spec.head,)


def decides_by_a_codecs_name(node):
    prefix = isinstance(node, ast.Call) and getattr(node.func, "attr", "") == "startswith"
    if not (prefix or isinstance(node, ast.Compare)) or PRECISION.search(ast.unparse(node)):
        return False
    operands = node.args if prefix else node.comparators
    values = [each for operand in operands for each in getattr(operand, "elts", [operand])]
    texts = {each.value for each in values if isinstance(each, ast.Constant)}
    families = {name.rstrip("0123456789") for name in CODECS.names} if prefix else set()
    return bool(texts & {*CODECS.names, *families}) or ("none" in texts and "update" in ast.unparse(node))


def test_nobody_decides_by_the_name_of_a_codec():
    names = "|".join({"none", *(name.rstrip("0123456789") for name in CODECS.names)})
    found = [
        f"{path.name}: {ast.unparse(node)}"
        for path, tree in trees(sources(), f"[\"']({names})")
        for node in ast.walk(tree)
        if decides_by_a_codecs_name(node)
    ]
    assert found == []
