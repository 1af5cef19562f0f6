"""Send a miner the model of a run that has ended or stopped."""

from collections.abc import Mapping
from pathlib import Path

import msgspec

from fedgpt2.config import Model
from fedgpt2.errors import PeerError
from fedgpt2.model.pretrained.export import with_end_of_turn
from fedgpt2.model.pretrained.extras import Papers
from fedgpt2.model.tokenizer.interface import Tokenizer
from fedgpt2.network.link.axon_client import AxonClient
from fedgpt2.network.link.blobs import Blob
from fedgpt2.protocol.messages import MANIFEST_CODEC, Envelope
from fedgpt2.protocol.news import FinalModel
from fedgpt2.run.recipe import stored_usage
from fedgpt2.validator.step.training_state import Training

RESEND = "start this command again while their `fedgpt2 join` waits"


_ATTEMPTS = 5  # each goes on where the one before has stopped; a miner that has had no order needs three


def final_model(
    model: Model,
    training: Training,
    run_dir: Path,
    tokenizer: Tokenizer,
    tokenizer_file: Blob | None,
    papers: Papers | None,
) -> tuple[FinalModel, dict[str, Blob]]:
    """Return the model that an export of the run has, and its blobs by digest. Blocking.

    `tokenizer_file`: as orders name it; None if miners have the `tokenizer` built in.
    """
    best = training.best.result if training.best and training.best.state else None
    chosen = best or training.average or training.versions.on_device()
    weights = Blob.of(MANIFEST_CODEC, b"", chosen.to("cpu").memory())
    stated = msgspec.structs.asdict(with_end_of_turn(stored_usage(run_dir), tokenizer))
    stated["papers"] = papers
    stated["shape"] = model.shape  # for miners that have had no order
    usage = Blob.of(MANIFEST_CODEC, b"", memoryview(msgspec.json.encode(stated)))
    final = FinalModel(
        weights=weights.ref,
        tokenizer=tokenizer_file.ref if tokenizer_file else None,
        end_of_text=tokenizer.end_of_text,
        added_tokens=tuple(tokenizer.added),
        token_roles=model.token_roles,
        usage=usage.ref,
    )
    return final, {blob.ref.digest: blob for blob in (weights, tokenizer_file, usage) if blob}


async def send_model(
    client: AxonClient, news: Envelope, blobs: Mapping[str, Blob], *, is_patient: bool = True
) -> str | None:
    """Send a miner the `news` that name a model, and the `blobs` that it asks for, until it asks for none.

    Returns None if the miner has taken the model, and otherwise the reason why it has not.
    `is_patient`: whether a miner that does not answer at all is tried again.
    """
    failure = "it keeps asking for what it was sent"
    has_asked = False
    for _ in range(_ATTEMPTS):
        try:
            lacks = [lack for lack in (await client.post_news(news)).lacks if lack.digest in blobs]
            if not lacks:
                return None if has_asked else "it has this one already, or has no --keep folder"
            has_asked = True
            for lack in lacks[: len(blobs)]:
                await client.put_blob(blobs[lack.digest], lack.have)
        except PeerError as error:
            failure = str(error)
            if not (is_patient or has_asked):
                break
    return f"{failure}; to send it, {RESEND}"
