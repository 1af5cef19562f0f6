"""A chat model that the README's LoRA line has tuned answers alike in transformers, Ollama and llama.cpp.

It needs the hub, and these programs or `micromamba`.
"""

import os
import shutil
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import httpx2
import pytest
from tests.api.test_join import until
from tests.support.documents import ROOT, blocks

import fedgpt2
from fedgpt2.cli.main import main
from fedgpt2.model.pretrained.download import find_model
from fedgpt2.system.free_ports import free_ports
from tests_integration.test_llama_cpp import programs, repository, served_answer  # noqa: F401

# ruff: noqa: F811  (the imported fixtures)

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
QUESTION = "What is the capital of Norway?"
MESSAGES = [{"role": "user", "content": QUESTION}]
CONVERTING, SERVING, BLOCK = (
    next(block.text for block in blocks(ROOT / "docs" / "models.md") if word in block.text)
    for word in ("llama-quantize", "llama-server", "ollama")
)


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    """A folder with the `run`, and its `merged` export."""
    folder = tmp_path_factory.mktemp("home")
    lines = [words for block in blocks(ROOT / "README.md") for words in block.commands()]
    (line,) = (words for words in lines if "--lora.rank" in words and "--data.sites" not in words)
    own = ["--data.source", ROOT / "examples" / "pirate.csv", "--model.init", MODEL, "--run.dir", folder / "run"]
    machine = ["--validator.host", "127.0.0.1", "--wallet.path", folder / "wallets"]
    assert main([*line, *map(str, own + machine), "--epochs", "2"]) == 0
    fedgpt2.export(folder / "run", folder / "merged")
    return folder


@pytest.fixture(scope="module")
def expected(home):
    """The greedy answer in transformers."""
    from transformers import AutoModelForCausalLM, AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(home / "merged")
    prompt = tokenizer.apply_chat_template(MESSAGES, add_generation_prompt=True, return_tensors="pt")
    model = AutoModelForCausalLM.from_pretrained(home / "merged")
    (tokens,) = model.generate(**prompt, max_new_tokens=40, do_sample=False)
    assert tokens[-1] == tokenizer.eos_token_id
    answer = tokenizer.decode(tokens[prompt["input_ids"].shape[1] : -1])
    assert "matey" in answer
    return answer


@pytest.fixture(scope="module")
def ollama(tmp_path_factory):
    if installed := shutil.which("ollama"):
        return Path(installed)
    prefix = tmp_path_factory.mktemp("conda") / "env"
    subprocess.run(["micromamba", "create", "-yq", "-p", prefix, "-c", "conda-forge", "ollama=*=cpu*"], check=True)
    return prefix / "bin" / "ollama"


@pytest.fixture(scope="module")
def quantised(home, programs, repository):
    """The GGUF file that the manual's commands make."""
    (home / "llama.cpp").symlink_to(repository)
    path = os.pathsep.join([str(Path(sys.executable).parent), str(programs), os.environ["PATH"]])
    subprocess.run(["bash", "-ec", CONVERTING], cwd=home, env={**os.environ, "PATH": path}, check=True)
    return home / SERVING.split()[2]


def test_ollama_gives_the_answer_and_stops(home, quantised, programs, ollama):
    from transformers import AutoTokenizer

    port, closed = free_ports(2)
    environment = {
        "HOME": str(home),
        "PATH": f"{ollama.parent}{os.pathsep}{os.environ['PATH']}",
        "OLLAMA_HOST": f"127.0.0.1:{port}",
        "OLLAMA_NO_CLOUD": "1",
        "HTTPS_PROXY": f"http://127.0.0.1:{closed}",  # so that it reaches no other machine
    }
    greedy = {"temperature": 0, "repeat_penalty": 1, "num_predict": 40, "num_thread": 1}
    with (
        subprocess.Popen([ollama, "serve"], env=environment) as server,
        httpx2.Client(base_url=f"http://127.0.0.1:{port}", timeout=300, trust_env=False) as client,
    ):

        def is_ready():
            with suppress(httpx2.ConnectError):
                return client.get("/").is_success

        try:
            until(is_ready)
            subprocess.run(["bash", "-ec", BLOCK], cwd=home, env=environment, stdin=subprocess.DEVNULL, check=True)
            request = {"model": "mine", "messages": MESSAGES, "stream": False, "options": greedy}
            reply = client.post("/api/chat", json=request).raise_for_status().json()
        finally:
            server.terminate()
    assert reply["done_reason"] == "stop"
    prompt = AutoTokenizer.from_pretrained(home / "merged").apply_chat_template(MESSAGES, add_generation_prompt=True)
    assert reply["prompt_eval_count"] == len(prompt["input_ids"])
    served = served_answer(programs, quantised, QUESTION)
    assert served["finish_reason"] == "stop"
    assert all("matey" in each["message"]["content"] for each in (reply, served))  # quantising may change other words


def test_llama_cpp_gives_the_answer_and_takes_the_adapter(home, expected, programs, repository):
    converting = [sys.executable, repository / "convert_hf_to_gguf.py", home / "merged", "--outfile", home / "my.gguf"]
    subprocess.run(converting, check=True)
    reply = served_answer(programs, home / "my.gguf", QUESTION)
    assert (reply["message"]["content"], reply["finish_reason"]) == (expected, "stop")
    adapter = [home / "run" / "export", "--base", find_model(MODEL), "--outfile", home / "adapter.gguf"]
    subprocess.run([sys.executable, repository / "convert_lora_to_gguf.py", *adapter], check=True)


def test_sample_gives_the_answer(home, expected):
    assert fedgpt2.sample(home / "run", QUESTION, chat=True, temperature=0) == expected
