"""An export is the user's to edit and to publish: going on keeps their text, and it shows none of their folders."""

import json

import pytest

import fedgpt2
from fedgpt2.api.exporting.model_card import show_scores
from fedgpt2.api.exporting.user_edits import line_digests, with_edits
from fedgpt2.model.scores.score import Score
from tests.released.archives import unpack


@pytest.mark.parametrize(
    ("edited", "expected", "lacking"),
    [
        ("a\nrounds 1\nminer\nz", "a\nrounds 2\nminer\nfriend\nz", []),
        ("mine\na\nrounds 1\nmore\nminer\nz\nend", "mine\na\nrounds 2\nmore\nminer\nfriend\nz\nend", []),
        ("title\nrounds 1\nz", "title\nrounds 2\nz", []),
        ("a\nrounds 1, so far\nminer\nz", "a\nrounds 1, so far\nminer\nfriend\nz", ["rounds 2"]),
        ("a\nrounds 2\nminer\nz", "a\nrounds 2\nminer\nfriend\nz", []),
    ],
    ids=["unchanged", "added", "replaced and deleted", "both changed", "both alike"],
)
def test_edits_carry_over_to_a_new_text(edited, expected, lacking):
    original = line_digests("a\nrounds 1\nminer\nz")
    assert with_edits("a\nrounds 2\nminer\nfriend\nz", edited, original) == (expected, lacking)


@pytest.fixture
def run(tmp_path):
    """A run of 0.6.0 that has the best weights of round 16, and a checkpoint of round 24."""
    return unpack("overfitted", tmp_path)


def backups(folder):
    return {file.name: file.read_bytes() for file in folder.glob("*.bak")}


@pytest.mark.slow
def test_the_card_keeps_the_users_text_and_gets_the_new_figures(run, tmp_path):
    card = fedgpt2.export(run, tmp_path / "out").path / "README.md"
    first = card.read_bytes()

    def edited(text):
        return text.replace(b"license: mit", b"license: apache-2.0").replace(b"## Use", b"For M\xfcller.\n\n## Use")

    card.write_bytes(edited(first).replace(b"\n", b"\r\n"))
    show_scores(card.parent, [Score("lambada", "acc", 0.5, None, 2, 2, "", "0.4")])  # of the former weights
    last = (fedgpt2.export(run, tmp_path / "fresh", round=24).path / "README.md").read_bytes()
    assert last != first
    for round_, fresh in ((24, last), (None, first)):
        fedgpt2.export(run, card.parent, round=round_, overwrite=True)
        assert card.read_bytes() == edited(fresh)
    assert not backups(card.parent)


@pytest.mark.slow
def test_other_files_of_the_user_stay_or_are_kept_under_another_name(run, tmp_path, caplog):
    out = fedgpt2.export(run, tmp_path / "out").path
    replaced = {"generation_config.json": b"{}", "vocab.txt": b"mine", "adapter_model.safetensors": b"mine"}
    untouched = {"notes.txt": b"mine", "Modelfile": b"FROM ."}
    for name, content in (replaced | untouched).items():
        (out / name).write_bytes(content)
    fedgpt2.export(run, out, overwrite=True)
    assert backups(out) == {f"{name}.1.bak": content for name, content in replaced.items()}
    assert all(name in caplog.text for name in backups(out))

    (out / "vocab.txt").write_bytes(b"mine again")
    fedgpt2.export(run, out, overwrite=True)
    assert len(backups(out)) == 4
    assert (backups(out)["vocab.txt.1.bak"], backups(out)["vocab.txt.2.bak"]) == (b"mine", b"mine again")
    assert {name: (out / name).read_bytes() for name in untouched} == untouched


@pytest.mark.slow
def test_the_card_of_an_export_without_digests_is_kept_once(run):
    card = run / "export" / "README.md"
    card.write_text(card.read_text() + "Mine.\n")
    theirs = card.read_bytes()
    for round_ in (24, None):
        fedgpt2.export(run, card.parent, round=round_, overwrite=True)
    assert backups(card.parent) == {"README.md.1.bak": theirs}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("source", "shown"),
    [
        ("/home/secret/Dune: Messiah.txt", "`Dune: Messiah.txt`"),
        ("text:secret/a:b/*.txt", "`text:*.txt`"),
        ("secret/hf://a.txt", "`a.txt`"),
        ("secret/`a` <img src=x>``\n# b.txt`", "``` `a` <img src=x>``\\n# b.txt` ```"),
        ("secret/sample", "`./sample`"),
        ("parquet:hf://datasets/owner/name", "`parquet:hf://datasets/owner/name`"),
    ],
)
def test_a_name_stays_text_and_loses_its_folder(source, shown, run, tmp_path):
    facts = json.loads((run / "config.json").read_text())
    facts["settings"]["data"] |= {"source": source, "held_out": source}
    facts["settings"]["model"]["config"] = "secret/model"
    (run / "config.json").write_text(json.dumps(facts))
    out = fedgpt2.export(run, tmp_path / "out").path
    card = (out / "README.md").read_text()
    assert "secret" not in card + (out / "run.json").read_text()
    assert f"\n{shown}: " in card
