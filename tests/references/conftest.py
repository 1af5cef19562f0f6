import pytest

from tests.references import plain


@pytest.fixture(scope="session")
def base(tmp_path_factory):
    return plain.save_base(tmp_path_factory.mktemp("base"))


@pytest.fixture
def flags(base, tmp_path, monkeypatch, short_samples):
    """The settings that the references share."""
    monkeypatch.setattr("huggingface_hub.constants.HF_ASSETS_CACHE", str(tmp_path / "assets"))
    optimizer = plain.ADAMW | {"min_lr_factor": plain.MIN_LR_FACTOR, "warmup": 0}
    return {f"optimizer.{name}": value for name, value in optimizer.items()} | {
        "model.init": str(base),
        "data.cache": str(tmp_path / "cache"),
        "data.share": True,
        "run.patience": 0,
        "run.eval_windows": 1,
    }
