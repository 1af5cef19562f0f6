"""A tiny base model like Llama's: its tokeniser adds a BOS token, and its template ends a turn with a third token."""

import json

from tokenizers import Tokenizer, processors
from transformers import PreTrainedTokenizerFast

from fedgpt2.model.tokenizer.bpe_training import train_bpe
from fedgpt2.model.tokenizer.interface import END_OF_TEXT
from tests.model.families.models import save_model

END = 0
BEGIN = 257
OVER = 258
ADDS_BEGIN = processors.TemplateProcessing(single="<go> $A", special_tokens=[("<go>", BEGIN)])
TEMPLATE = (
    "{{ bos_token }}{% for m in messages %}{{ m.role[0] }}:{{ m.content }}<over>{% endfor %}"
    "{% if add_generation_prompt %}a:{% else %}{{ eos_token }}{% endif %}"
)


def save_chat_model(folder, processor=ADDS_BEGIN):
    save_model(folder, "untied", bos_token_id=BEGIN, max_position_embeddings=64)
    tokenizer = Tokenizer.from_buffer(train_bpe([], 257))
    tokenizer.add_special_tokens(["<go>", "<over>"])
    tokenizer.post_processor = processor
    settings = {"bos_token": "<go>", "eos_token": END_OF_TEXT, "chat_template": TEMPLATE, "padding_side": "left"}
    PreTrainedTokenizerFast(tokenizer_object=tokenizer, **settings).save_pretrained(folder)
    return folder


def write_conversations(file):
    """Write conversations of two exchanges, in which every answer is `yes`."""
    exchanges = ([{"role": "user", "content": f"{i}?"}, {"role": "assistant", "content": "yes"}] for i in range(400))
    file.write_text("".join(json.dumps({"messages": 2 * each}) + "\n" for each in exchanges))
    return file
