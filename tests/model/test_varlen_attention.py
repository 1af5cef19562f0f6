"""The calls of FlashAttention, on the meta device: they fit their schemas, and give what the compiler expects."""

import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode

from fedgpt2.model import varlen_attention
from fedgpt2.model.varlen_attention import why_no_flash_attention

TOKENS, HEADS, GROUPS, WIDTH, LONGEST = 48, 6, 2, 16, 32


class Calls(TorchDispatchMode):
    """Notes the arguments of each operator by their names in its schema."""

    def __init__(self):
        super().__init__()
        self.of = {}

    def __torch_dispatch__(self, func, _types, args=(), kwargs=None):
        names = (each.name for each in func._schema.arguments)
        self.of[func.overloadpacket.__name__] = dict(zip(names, args, strict=False)) | (kwargs or {})
        return func(*args, **(kwargs or {}))


def layouts(tensors):
    return [(each.shape, each.stride(), each.dtype) for each in tensors]


@pytest.mark.slow
@pytest.mark.parametrize(("window", "sides"), [(0, (-1, -1)), (8, (7, 0))])
@pytest.mark.parametrize("n_keys", [TOKENS, 3 * TOKENS])
def test_forward_and_backward_call_flash_attention_rightly(n_keys, window, sides, monkeypatch):
    q, k, v = (
        torch.empty(heads, TOKENS, WIDTH, dtype=torch.bfloat16, device="meta").transpose(0, 1)
        for heads in (HEADS, GROUPS, GROUPS)
    )
    queries, keys = (torch.empty(5, dtype=torch.int32, device="meta") for _ in range(2))
    key_tokens = torch.empty(n_keys, dtype=torch.int64, device="meta")
    inputs = q, k, v, queries, keys, key_tokens, torch.tensor(LONGEST), 0.25, window
    promised = varlen_attention._attention(*inputs)
    promised_gradients = varlen_attention._attention_backward(q, *promised, *inputs)

    monkeypatch.setattr(torch.Tensor, "is_cuda", property(lambda self: self.is_meta), raising=False)
    with Calls() as calls:
        results = varlen_attention._attention._init_fn(*inputs)
        gradients = varlen_attention._attention_backward._init_fn(q, *results, *inputs)
    assert layouts(results) == layouts(promised)
    assert layouts(gradients) == layouts(promised_gradients)

    for call in (calls.of["_flash_attention_forward"], calls.of["_flash_attention_backward"]):
        assert (call["query"] is q, call["cum_seq_q"] is queries, call["cum_seq_k"] is keys) == (True, True, True)
        assert call["key"].shape == call["value"].shape == (n_keys, GROUPS, WIDTH)
        assert (call["max_q"], call["max_k"], call["scale"]) == (LONGEST, LONGEST, 0.25)
        assert (call["dropout_p"], call["is_causal"]) == (0.0, True)
        assert (call["window_size_left"], call["window_size_right"]) == sides
    backward = calls.of["_flash_attention_backward"]
    assert (backward["out"] is results[0], backward["logsumexp"] is results[1]) == (True, True)
    assert backward["grad_out"].is_contiguous()


def test_flash_attention_takes_multiples_of_8_up_to_256():
    assert [size for size in range(300) if not why_no_flash_attention(size)] == list(range(8, 257, 8))
    assert "not 12" in why_no_flash_attention(12)
