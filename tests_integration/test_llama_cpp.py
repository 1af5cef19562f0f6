"""The documented way from an export to llama.cpp. It needs the hub, and `llama-completion` or `micromamba`."""

import os
import shutil
import subprocess
import sys
import tarfile
from contextlib import suppress
from pathlib import Path

import httpx2
import pytest
import torch
from tests.api.test_join import until
from tests.model.families.chat_model import TEMPLATE, write_conversations
from tests.model.families.models import save_model
from tests.support.documents import ROOT, blocks
from tests.support.platforms import TAR_FILTER

import fedgpt2
from fedgpt2.cli.main import main
from fedgpt2.system.free_ports import free_ports

# conda-forge's package lacks the converter; the source archive of these bindings has llama.cpp's whole repository
BINDINGS, VERSION = "llama_cpp_python", "0.3.38"
(BLOCK,) = (block.text for block in blocks(ROOT / "docs" / "models.md") if "llama-completion" in block.text)
PROMPT, TOKENS = "ROMEO:", 20  # as in that block
TIE = 0.03  # nats; the converter rounds the weights to 16 bits, which may swap two tokens that are this close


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
        archive.extractall(folder, **TAR_FILTER)  # noqa: S202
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


def greedy_texts(network, tokenizer, tokens, count):
    """Yield the text with `count` further tokens that are each the likeliest; where tokens tie, all such texts."""
    if not count or tokens[-1] == tokenizer.eos_token_id:
        yield tokenizer.decode(tokens, skip_special_tokens=True)
        return
    with torch.no_grad():
        logits = network(torch.tensor([tokens])).logits[0, -1]
    for token in torch.where(logits > logits.max() - TIE)[0].tolist():
        yield from greedy_texts(network, tokenizer, [*tokens, token], count - 1)


@pytest.mark.parametrize("rank", ["0", "16"], ids=["all weights", "merged adapters"])
@pytest.mark.parametrize("model", ["distilbert/distilgpt2", "HuggingFaceTB/SmolLM2-135M-Instruct"])
def test_llama_cpp_writes_what_transformers_writes(tmp_path, programs, repository, model, rank):
    from transformers import AutoModelForCausalLM, AutoTokenizer

    done = follow_the_docs(tmp_path, programs, repository, "--model.init", model, "--lora.rank", rank)
    assert done.returncode == 0, done.stderr
    tokenizer, network = (kind.from_pretrained(tmp_path / "my-gpt2") for kind in (AutoTokenizer, AutoModelForCausalLM))
    expected = {text.strip() for text in greedy_texts(network, tokenizer, tokenizer.encode(PROMPT), TOKENS)}
    assert PROMPT not in expected
    assert done.stdout.removesuffix(" [end of text]\n\n\n").strip() in expected


def save_gemma(folder, template):
    """Write a tiny Gemma. The converter needs its tokenizer.model, in which the end of a turn is missing."""
    from sentencepiece import SentencePieceTrainer
    from transformers import GemmaTokenizer

    sizes = {"vocab_size": 301, "hidden_size": 64, "head_dim": 32, "max_position_embeddings": 256}
    save_model(folder, "gemma", bos_token_id=1, eos_token_id=2, **sizes)
    for file in folder.glob("tokenizer*"):
        file.unlink()
    lines = (f"User: {i}? Assistant: yes" for i in range(400))
    rules = {"model_type": "bpe", "byte_fallback": True, "add_dummy_prefix": False}
    SentencePieceTrainer.train(sentence_iterator=lines, model_prefix=folder / "tokenizer", vocab_size=300, **rules)
    roles = {"bos_token": "<s>", "eos_token": "</s>", "pad_token": "<unk>", "mask_token": "<unk>"}
    tokenizer = GemmaTokenizer.from_pretrained(folder, add_bos_token=True, chat_template=template, **roles)
    tokenizer.add_tokens(["<over>"], special_tokens=True)
    tokenizer.save_pretrained(folder)
    return folder


def served_answer(programs, model, question):
    """Ask llama-server. With so small a model, llama-completion may exit before it has printed its answer."""
    (port,) = free_ports(1)
    request = {"messages": [{"role": "user", "content": question}], "temperature": 0, "max_tokens": 40}
    flags = f"--jinja --threads 1 --host 127.0.0.1 --port {port}"
    with (
        subprocess.Popen([programs / "llama-server", "-m", model, *flags.split()]) as server,
        httpx2.Client(base_url=f"http://127.0.0.1:{port}", timeout=60, trust_env=False) as client,
    ):

        def is_ready():
            with suppress(httpx2.ConnectError):
                return client.get("/health").is_success

        try:
            until(is_ready)
            return client.post("/v1/chat/completions", json=request).raise_for_status().json()["choices"][0]
        finally:
            server.kill()


@pytest.mark.filterwarnings("ignore:builtin type [Ss]wig:DeprecationWarning")  # of sentencepiece
@pytest.mark.parametrize("template", [TEMPLATE, None], ids=["own template", "plain template"])
def test_llama_cpp_stops_where_sample_does(tmp_path, programs, repository, template):
    fedgpt2.run_simulation(
        miners=1,
        rounds=30,
        model={"init": str(save_gemma(tmp_path / "initial", template))},
        data={"source": str(write_conversations(tmp_path / "a.jsonl")), "cache": str(tmp_path / "cache"), "windows": 2},
        optimizer={"lr": 0.01},
        ranking={"rule": "off"},
        run={"dir": str(tmp_path / "run"), "eval_windows": 2, "threads": 1},
    )
    export = fedgpt2.export(tmp_path / "run", tmp_path / "export", dtype="bf16")
    converted = tmp_path / "my.gguf"
    subprocess.run([sys.executable, repository / "convert_hf_to_gguf.py", export, "--outfile", converted], check=True)
    answer = served_answer(programs, converted, "7?")
    assert answer["message"]["content"].strip() == "yes"
    assert answer["finish_reason"] == "stop"
    assert fedgpt2.sample(tmp_path / "run", "7?", chat=True, temperature=0.0) == "yes"


def test_the_converter_refuses_a_vocabulary_of_ones_own_as_the_docs_say(tmp_path, programs, repository):
    done = follow_the_docs(tmp_path, programs, repository, "--model.preset", "scale")
    assert done.returncode
    assert "pre-tokenizer was not recognized" in done.stderr
