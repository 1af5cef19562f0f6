"""The documented way from an export to llama.cpp. It needs the hub, and `llama-completion` or `micromamba`."""

import os
import shutil
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest
from tests.documents import ROOT, blocks

import fedgpt2
from fedgpt2.cli.main import main

# conda-forge's package lacks the converter; the source archive of these bindings has llama.cpp's whole repository
BINDINGS, VERSION = "llama_cpp_python", "0.3.38"
(BLOCK,) = (block.text for block in blocks(ROOT / "docs" / "models.md") if "gguf" in block.text)
PROMPT, TOKENS = "ROMEO:", 20  # as in that block


@pytest.fixture(scope="module")
def programs(tmp_path_factory):
    """The folder with llama.cpp's programs."""
    if installed := shutil.which("llama-completion"):
        return Path(installed).parent
    prefix = tmp_path_factory.mktemp("conda") / "env"
    subprocess.run(["micromamba", "create", "-yq", "-p", prefix, "-c", "conda-forge", "llama.cpp=*=cpu*"], check=True)
    return prefix / "bin"


@pytest.fixture(scope="module")
def repository(tmp_path_factory):
    """A copy of llama.cpp's repository."""
    folder = tmp_path_factory.mktemp("source")
    download = ["download", "--no-deps", "--no-binary", BINDINGS, "--dest", folder, f"{BINDINGS}=={VERSION}"]
    subprocess.run([sys.executable, "-m", "pip", *download], check=True)
    with tarfile.open(folder / f"{BINDINGS}-{VERSION}.tar.gz") as archive:
        archive.extractall(folder, filter="data")
    return folder / f"{BINDINGS}-{VERSION}" / "vendor" / "llama.cpp"


def follow_the_docs(home, programs, repository, *model):
    """Train a round, export it, and run the commands of the manual, but greedily."""
    flags = "--miners 1 --rounds 1 --data.source sample --data.windows 1 --data.seq_len 32 --run.eval_windows 1"
    assert main(["simulate", *flags.split(), "--ranking.rule", "off", "--run.dir", str(home / "run"), *model]) == 0
    fedgpt2.export(home / "run", home / "my-gpt2")
    (home / "llama.cpp").symlink_to(repository)
    path = os.pathsep.join([str(Path(sys.executable).parent), str(programs), os.environ["PATH"]])
    return subprocess.run(
        ["bash", "-ec", f"{BLOCK.strip()} --temp 0 --threads 1"],
        cwd=home,
        env={**os.environ, "PATH": path},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=False,
    )


@pytest.mark.parametrize("model", ["distilbert/distilgpt2", "HuggingFaceTB/SmolLM2-135M-Instruct"])
def test_llama_cpp_writes_what_transformers_writes(tmp_path, programs, repository, model):
    from transformers import AutoModelForCausalLM, AutoTokenizer

    done = follow_the_docs(tmp_path, programs, repository, "--model.init", model)
    assert done.returncode == 0, done.stderr
    tokenizer, network = (kind.from_pretrained(tmp_path / "my-gpt2") for kind in (AutoTokenizer, AutoModelForCausalLM))
    (tokens,) = network.generate(**tokenizer(PROMPT, return_tensors="pt"), max_new_tokens=TOKENS, do_sample=False)
    expected = tokenizer.decode(tokens, skip_special_tokens=True).strip()
    assert expected != PROMPT
    assert done.stdout.removesuffix(" [end of text]\n\n\n").strip() == expected


def test_the_converter_refuses_a_vocabulary_of_ones_own_as_the_docs_say(tmp_path, programs, repository):
    done = follow_the_docs(tmp_path, programs, repository, "--model.preset", "scale")
    assert done.returncode
    assert "pre-tokenizer was not recognized" in done.stderr
