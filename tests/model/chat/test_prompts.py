"""A model is prompted with the template and the variables of its training."""

import json

import pytest

import fedgpt2
from fedgpt2.api.language_model import open_any
from fedgpt2.cli.main import main
from fedgpt2.model.chat.messages import Chat, Message
from fedgpt2.model.chat.render import render_chats
from fedgpt2.model.pretrained.chat_template import read_sources, read_template, write_sources
from fedgpt2.model.pretrained.export import write_model
from tests.model.families.chat_model import save_chat_model

MOODY = (
    "{% for m in messages %}{{ m.role[0] }}{{ mood }}:{{ m.content }}<over>{% endfor %}"
    "{% if add_generation_prompt %}a{{ mood }}:{% endif %}"
)


@pytest.mark.parametrize("file", ["chat_template.json", "processor_config.json"])
def test_the_template_of_a_processor_counts_unless_the_tokeniser_has_one(tmp_path, file):
    (tmp_path / file).write_text(json.dumps({"chat_template": MOODY}))
    assert read_template(tmp_path).source == MOODY
    (tmp_path / "chat_template.jinja").write_text("")
    assert read_template(tmp_path) is None


@pytest.mark.slow
def test_conversations_with_tools_get_their_own_template_and_the_export_has_both(tmp_path):
    sources = {"default": "\nplain\n", "tool_use": "{{ tools[0].name }}\n"}
    write_sources(save_chat_model(tmp_path / "model"), sources)
    model = open_any(tmp_path / "model")
    chats = [Chat([Message("user", "Q")], tools) for tools in ([], [{"name": "ring"}])]
    assert [each.text for each in render_chats(model.template, chats)] == ["\nplain", "ring"]
    write_model(tmp_path / "out", model.settings, model.tokenizer, model.network.weights, model.usage)
    assert read_sources(tmp_path / "out") == sources


@pytest.mark.slow
def test_sample_and_the_modelfile_have_the_usual_variables_unless_a_flag_overrides_them(tmp_path, monkeypatch, capsys):
    write_sources(save_chat_model(tmp_path / "model"), {"default": MOODY})
    with (tmp_path / "a.jsonl").open("w") as file:
        for i in range(100):
            messages = [{"role": "user", "content": f"{i}?"}, {"role": "assistant", "content": "yes"}]
            variables = {"mood": "GLAD" if i % 4 else "SAD"}
            print(json.dumps({"messages": messages, "chat_template_kwargs": variables}), file=file)
    fedgpt2.run_simulation(
        miners=1,
        rounds=1,
        model={"init": str(tmp_path / "model")},
        data={"source": str(tmp_path / "a.jsonl"), "cache": str(tmp_path / "cache")},
        run={"dir": str(tmp_path / "run"), "threads": 1},
    )
    out = fedgpt2.export(tmp_path / "run", tmp_path / "out").path
    assert "aGLAD:" in (out / "Modelfile").read_text()
    other = fedgpt2.export(tmp_path / "run", tmp_path / "other", chat_template_kwargs={"mood": "SAD"}).path
    assert "aSAD:" in (other / "Modelfile").read_text()

    def echo(_network, tokenizer, prompt, _sampling):
        yield tokenizer.decode(prompt).decode()

    monkeypatch.setattr("fedgpt2.api.chat_prompts.write", echo)
    assert fedgpt2.sample(out, "Q", chat=True) == fedgpt2.sample(tmp_path / "run", "Q", chat=True) == "uGLAD:Q"
    command = ["sample", "--model", str(out), "--chat", "--prompt", "Q", "--chat_template_kwargs"]
    assert main([*command, '{"mood": "SAD"}']) == 0
    assert "uSAD:Q" in capsys.readouterr().out
    assert main([*command, "mood=SAD"]) == 2
