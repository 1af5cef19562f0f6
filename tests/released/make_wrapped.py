"""Write ed2887e-wrapped.tar.xz: `python -m tests.released.make_wrapped CHECKOUT`, with transformers 5.23."""

import os
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

from transformers import AutoModelForImageTextToText, Qwen3_5Config

from tests.model.families.any_type import save_random
from tests.model.families.chat_model import write_conversations
from tests.released.archives import HERE, WRAPPED, WRAPPED_FLAGS

TEMPLATE = (
    "{% for m in messages %}{{ m.role[0] }}:{{ m.content }}{{ eos_token }}{% endfor %}"
    "{% if add_generation_prompt %}a:<t></t>{% endif %}"
)


def save_base(folder):
    text = {"vocab_size": 260, "num_hidden_layers": 2, "layer_types": ["linear_attention", "full_attention"]}
    text |= dict.fromkeys(("hidden_size", "intermediate_size", "linear_key_head_dim", "linear_value_head_dim"), 8)
    text |= dict.fromkeys(("num_attention_heads", "num_key_value_heads"), 1)
    text |= {"linear_num_key_heads": 1, "linear_num_value_heads": 1, "head_dim": 16, "max_position_embeddings": 64}
    images = dict.fromkeys(("hidden_size", "intermediate_size", "num_position_embeddings"), 4)
    images |= {"depth": 1, "num_heads": 1, "patch_size": 2, "out_hidden_size": 8}
    save_random(folder, Qwen3_5Config(text_config=text, vision_config=images), AutoModelForImageTextToText)
    (folder / "chat_template.jinja").write_text(TEMPLATE)


def main(checkout):
    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)
        os.environ.update(HOME=folder, PYTHONPATH=str(checkout / "src"))
        save_base(Path("wrapped-base"))
        write_conversations(Path("wrapped.jsonl"))
        subprocess.run([sys.executable, "-m", "fedgpt2", "train", *WRAPPED_FLAGS, "--rounds", "2"], check=True)
        with tarfile.open(HERE / f"{WRAPPED}.tar.xz", "w:xz", preset=9) as archive:
            for path in sorted(Path().glob("wrapped*")):
                archive.add(path)


if __name__ == "__main__":
    main(Path(sys.argv[1]).resolve())
