"""A tiny model, its data, and a plain training loop."""

import json
import math

import torch
from tokenizers import Tokenizer, decoders, models, pre_tokenizers
from transformers import GPT2Config, GPT2LMHeadModel, PreTrainedTokenizerFast

SEQ_LEN = 64
# With a smaller epsilon, Adam would make full steps of the rounding errors in gradients that are truly zero.
ADAMW = {"name": "adamw", "lr": 0.01, "momentum": 0.9, "beta2": 0.95, "eps": 1e-5, "weight_decay": 0.5, "clip": 1.0}
MIN_LR_FACTOR = 0.1
# Questions and answers. Any two fit into a sequence, and no three.
CONVERSATIONS = {
    "Hi": "Hello you",
    "2 + 2?": "4",
    "Who?": "Me",
    "A": "Bcdefghij",
    "Why is it": "So",
    "?": "No",
    "B": "C",
}

_TEMPLATE = (
    "{% for message in messages %}<|im_start|>{{ message.role }}\n{{ message.content }}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
_IGNORED = -100


def save_base(folder):
    """Write a GPT-2 with a token for each byte. Its weights are values of bf16, in which some CPUs hold a base."""
    alphabet = sorted(pre_tokenizers.ByteLevel.alphabet())
    bytewise = Tokenizer(models.BPE({letter: number for number, letter in enumerate(alphabet)}, []))
    bytewise.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    bytewise.decoder = decoders.ByteLevel()
    bytewise.add_special_tokens(["<|endoftext|>", "<|im_start|>", "<|im_end|>"])
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=bytewise, eos_token="<|im_end|>", chat_template=_TEMPLATE)  # noqa: S106
    tokenizer.save_pretrained(folder)

    sizes = {"n_layer": 1, "n_head": 2, "n_embd": 32, "n_positions": SEQ_LEN, "vocab_size": len(tokenizer)}
    no_dropout = {"embd_pdrop": 0.0, "attn_pdrop": 0.0, "resid_pdrop": 0.0}
    ends = {"bos_token_id": tokenizer.eos_token_id, "eos_token_id": tokenizer.eos_token_id}
    with torch.random.fork_rng():
        torch.manual_seed(0)
        model = GPT2LMHeadModel(GPT2Config(**sizes, **no_dropout, **ends, initializer_range=0.1))
    model.bfloat16().float().save_pretrained(folder)
    return folder


def save_conversations(file, conversations):
    pairs = conversations.items()
    turns = [[{"role": "user", "content": asked}, {"role": "assistant", "content": said}] for asked, said in pairs]
    file.write_text("\n".join(json.dumps({"messages": each}) for each in turns), encoding="utf-8")


def conversation_loss(model, tokenizer, conversations):
    """Return the mean loss on the answers of `conversations`, with the tokens that end them. Nothing is packed."""
    total = 0.0
    targets = 0
    for asked, said in conversations.items():
        prompt = tokenizer.encode(f"<|im_start|>user\n{asked}<|im_end|>\n<|im_start|>assistant\n")
        answer = tokenizer.encode(f"{said}<|im_end|>\n")
        labels = torch.tensor([[_IGNORED] * len(prompt) + answer])
        total += len(answer) * model(torch.tensor([prompt + answer]), labels=labels).loss
        targets += len(answer)
    return total / targets


def text_loss(model, sequences):
    """Return the mean loss on token ids of the shape [sequences, length + 1]."""
    return torch.nn.functional.cross_entropy(model(sequences[:, :-1]).logits.mT, sequences[:, 1:])


def scheduled_rate(before, tokens, *, warmup, total):
    """Return the rate of a step on `tokens` tokens after `before`: linear for `warmup` tokens, then half a cosine."""
    rising = min(1.0, (before + tokens) / warmup)
    falling = (1 + math.cos(math.pi * max(0.0, before - warmup) / (total - warmup))) / 2
    return ADAMW["lr"] * rising * (MIN_LR_FACTOR + (1 - MIN_LR_FACTOR) * falling)


class Trainer:
    """AdamW with clipping, on the parameters of a model that need a gradient. Only matrices decay."""

    def __init__(self, model, momentum=ADAMW["momentum"], weight_decay=ADAMW["weight_decay"]):
        self._parameters = [each for each in model.parameters() if each.requires_grad]
        groups = [{"params": [each], "weight_decay": weight_decay * (each.ndim > 1)} for each in self._parameters]
        self._optimizer = torch.optim.AdamW(groups, betas=(momentum, ADAMW["beta2"]), eps=ADAMW["eps"])

    def step(self, loss, lr):
        loss.backward()
        torch.nn.utils.clip_grad_norm_(self._parameters, ADAMW["clip"])
        for group in self._optimizer.param_groups:
            group["lr"] = lr
        self._optimizer.step()
        self._optimizer.zero_grad()


def trained_parameters(model):
    """Return the parameters that need a gradient, in the ASCII order of their names."""
    return [each for _, each in sorted(model.named_parameters()) if each.requires_grad]


def vector_of(model):
    return torch.nn.utils.parameters_to_vector(trained_parameters(model)).detach()


def deviation(found, expected, start):
    """Return the distance of two vectors of weights, as a share of how far the `expected` one is from the `start`."""
    return float(torch.dist(found, expected) / torch.dist(expected, start))
