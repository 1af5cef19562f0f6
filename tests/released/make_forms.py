"""Write ed2887e-gemma.tar.xz: `python -m tests.released.make_forms CHECKOUT`, with a checkout of ed2887e."""

import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

from transformers import AutoConfig, AutoModelForImageTextToText

from tests.model.families.any_type import save_random
from tests.model.families.chat_model import write_conversations
from tests.released.archives import GEMMA, GEMMA_FLAGS, HERE, write_hotkey
from tests.released.make_third import command

_SIZES = {"hidden_size": 8, "intermediate_size": 8, "num_attention_heads": 1, "num_key_value_heads": 1, "head_dim": 8}
_TEXT = _SIZES | {"vocab_size": 260, "num_hidden_layers": 2, "max_position_embeddings": 64}
_TEXT |= {"layer_types": ["sliding_attention", "full_attention"]}
_IMAGES = _SIZES | {"num_hidden_layers": 1, "patch_size": 2}


def save_bases():
    third = AutoConfig.for_model("gemma3", text_config=_TEXT, vision_config=_IMAGES | {"image_size": 32})
    own = {"global_head_dim": 8, "hidden_size_per_layer_input": 2, "vocab_size_per_layer_input": 260}
    images = _IMAGES | {"position_embedding_size": 4}
    fourth = AutoConfig.for_model("gemma4", text_config=_TEXT | own, vision_config=images)
    for config in (third, fourth):
        save_random(Path(f"{config.model_type}-base"), config, AutoModelForImageTextToText)


def main(checkout):
    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)
        os.environ.update(HOME=folder, PYTHONPATH=str(checkout / "src"))
        save_bases()
        write_conversations(Path("gemma.jsonl"))
        for name, flags in GEMMA_FLAGS.items():
            write_hotkey(Path(name, "wallets"), "miners", "M1")  # or `train` would make a secret key for its miner
            subprocess.run(command("train", *flags, "--run.dir", name, "--rounds", 2), check=True)
            subprocess.run(command("export", "--run.dir", name, "--out", f"models/{name}"), check=True)
            shutil.copy(f"models/{name}/README.md", f"{name}.card.md")
        with tarfile.open(HERE / f"{GEMMA}.tar.xz", "w:xz", preset=9) as archive:
            for path in sorted(Path().glob("gemma*")):
                archive.add(path)


if __name__ == "__main__":
    main(Path(sys.argv[1]).resolve())
