"""All that a miner tells a validator in words about a failure or a refusal.

The text of an exception may name the miner's files and folders, or quote its data. So it is only printed on the miner's
screen. The field `detail` of a miner's message gets one of the fixed sentences here, from `public_detail`. An error
names its sentence in the argument `public`, or else gets that of its reason. Add any new advice here.
"""

from enum import StrEnum

from fedgpt2.errors import BaseUnavailableError, FedGPT2Error, PeerError, Reason, WrongBaseError, printable

_SHARE = "start the validator with --data.share"


class PublicDetail(StrEnum):
    """A fixed sentence for the validator's operator, with advice if there is any."""

    UNSPECIFIED = "the details are on the miner's screen"
    # the miner and its settings
    UNKNOWN_CALLER = "this validator is not among the callers that the miner's --axon.validators names"
    FORWARDED = "the request came through a proxy; if that is yours, start the miner with --axon.proxies"
    CLOCK = "the request's time stamp is too old or too new; check both clocks"
    BUSY = "the miner works for another run, or its last computation has not ended"
    STALE_ORDER = "the miner has seen a newer order of this run"
    STALE_TERM = "another validator leads this run in a later term"
    UPDATE = "the miner cannot use what was sent; update fedgpt2 on both machines, or see the miner's screen"
    LEAVING = "the miner is leaving"
    ENDING = "the miner cannot go on; its screen says why"
    CANNOT_KEEP = "the miner cannot keep the model; its screen says why"
    # data
    OTHER_DATA = (
        "it has another data set, or reads it otherwise; copy the validator's to it, name it with --data.source and "
        f"give it the same --data.column, question, answer, format, encoding, sheet, roles and held_out, or {_SHARE}"
    )
    UNUSABLE_DATA = f"it cannot use its data set, and its screen says why; mend its --data.source, or {_SHARE}"
    CHAT_TEMPLATE = f"only the validator applies the model's chat template; {_SHARE}"
    BEYOND_VOCABULARY = "a token lies beyond the model's vocabulary"
    # sites
    ONLY_OWN_DATA = "it has --data.own, so it works only for a run with --data.sites, and sends only gradients"
    NO_OWN_DATA = "this run has sites, and the miner has no data of its own; start it with --data.own"
    OTHER_RUN = "the site has agreed to another run, and its screen says how to change that"
    UNENCRYPTED = "a site takes no unencrypted connections; start the validator without --limits.encrypt never"
    OWN_DATA_UNUSABLE = "the site cannot use its data, and its screen says why"
    OWN_DATA_CHANGED = "the site's data has changed"
    PROTECTS_ROWS = "this run lets its host read the sites' rows; a site that agrees adds --privacy.epsilon off"
    OTHER_TERMS = "the site has begun this run on other terms; restore the settings, or choose another --run.dir"
    TERMS_REFUSED = "the site has not agreed to these terms, and its screen says why"
    NO_PERSONS = "the run has --terms.persons, and the site has not named its persons with --data.person"
    OTHER_MEMBERS = "the site has not agreed to these --terms.members and --terms.hostile, and its screen says why"
    NOT_CONFIRMED = "the site has got a key that its member has not signed for these terms"
    STEP_PASSED = "the site has gone past this step without answering it; go on without the site, or begin a new run"
    RECORD_LOST = "the site has lost its record of this run, so it answers no more; go on without it"
    BREAKS_TERMS = "the site's rows do not follow the run's --terms, and its screen says where"
    # the model and the computation
    OTHER_MODEL = "the miner does not accept this model; see its screen, --model.preset and --limits.model_parameters"
    CANNOT_BUILD = "the miner cannot build this model; update fedgpt2 and transformers there, or see its screen"
    MODEL_TOO_LARGE = "the miner has no memory for this model; give it another --device, or use a smaller model"
    NO_BASE = "the base model must be offered first"
    NO_MASKS = "this run has loss masks, but the miner's plugin takes only tokens; give it --gradient.strategy exact"
    OUT_OF_MEMORY = "it is out of memory; give it another --device, or move what shares its GPU, such as a validator"
    PLUGIN_FAILED = "its --gradient.plugin has failed, and its screen says why"
    COMPUTE_FAILED = "its computation has failed, and its screen says why"
    NOT_FINITE = "its loss or gradient is not finite; lower --optimizer.lr, or give the miner --gradient.precision fp32"
    LATE = "the computation did not end within the order's time"
    TIMED_OUT = "the weights, the data or a message did not arrive in time"
    # the base of a LoRA run
    BASE_UNAVAILABLE = "the hub does not give it to the miner; add --base.share, or give the miner --base.allow"
    WRONG_BASE = "its files are not those of the run's model; check both copies, and restart the miner"
    BASE_ABOVE_LIMIT = "it is larger than the miner's --base.max_gb allows"
    BASE_TOO_LARGE = "the miner lacks the memory for it; give it another --device, or choose a smaller model"
    BASE_NEEDS_FEWER_BITS = "the miner lacks the memory for it; give it another --device, or use --lora.bits 4"
    DISK_FULL = "the miner's disk is full"
    # mirrors
    MIRROR_DENIES = "the mirror responds with status 403; check who may read it"
    MIRROR_LACKS = "the mirror responds with status 404; check its address"
    MIRROR_UNREACHABLE = "the miner cannot download from it, and its screen says why"


_BY_REASON = {
    Reason.UNKNOWN_CALLER: PublicDetail.UNKNOWN_CALLER,
    Reason.FORWARDED: PublicDetail.FORWARDED,
    Reason.STALE_REQUEST: PublicDetail.CLOCK,
    Reason.BUSY: PublicDetail.BUSY,
    Reason.STALE_ORDER: PublicDetail.STALE_ORDER,
    Reason.STALE_TERM: PublicDetail.STALE_TERM,
    Reason.BAD_MESSAGE: PublicDetail.UPDATE,
    Reason.UNSUPPORTED_VERSION: PublicDetail.UPDATE,
    Reason.UNSUPPORTED_STRATEGY: PublicDetail.UPDATE,
    Reason.UNSUPPORTED_CODEC: PublicDetail.UPDATE,
    Reason.UNSUPPORTED_MODEL: PublicDetail.OTHER_MODEL,
    Reason.NO_BASE: PublicDetail.NO_BASE,
    Reason.WRONG_MANIFEST: PublicDetail.OTHER_DATA,
    Reason.DATA_UNAVAILABLE: PublicDetail.UNUSABLE_DATA,
    Reason.COMPUTE_FAILED: PublicDetail.COMPUTE_FAILED,
    Reason.NON_FINITE: PublicDetail.NOT_FINITE,
    Reason.LATE: PublicDetail.LATE,
    Reason.TIMED_OUT: PublicDetail.TIMED_OUT,
    Reason.UNREACHABLE: PublicDetail.MIRROR_UNREACHABLE,  # a miner that responds can fail to reach only a mirror
}


def public_detail(error: FedGPT2Error, *, in_full: bool = False) -> str:
    """Return the `detail` with which a miner reports `error`: a fixed sentence that contains nothing of its text.

    `in_full`: return the error's own text instead, because the miner's owner has set `--axon.details`.

    >>> public_detail(PeerError(Reason.COMPUTE_FAILED, "/home/ada/notes.txt is missing"))
    'its computation has failed, and its screen says why'
    """
    if in_full:
        return error.detail if isinstance(error, PeerError) else printable(str(error))
    return _sentence(error).value


def _sentence(error: FedGPT2Error) -> PublicDetail:
    if isinstance(error.public, PublicDetail):  # a plugin's error may have any value there
        return error.public
    if isinstance(error, PeerError):
        return _BY_REASON.get(error.reason, PublicDetail.UNSPECIFIED)
    if isinstance(error, BaseUnavailableError):
        return PublicDetail.BASE_UNAVAILABLE
    if isinstance(error, WrongBaseError):
        return PublicDetail.WRONG_BASE
    return PublicDetail.UNSPECIFIED
