"""All settings of a miner, a validator and a simulation."""

from dataclasses import KW_ONLY, dataclass, replace

from fedgpt2.config.data import Data, DataSource, MinerSource
from fedgpt2.config.followers import Followers, Takeover
from fedgpt2.config.limits import Limits, MinerLimits
from fedgpt2.config.model import BaseConsent, BaseSharing, Lora, MinerModel, Model, check_form
from fedgpt2.config.network import Axon, Axons, Chain, MinerChain, MirrorStore, ReversePort, Wallet
from fedgpt2.config.output import Dashboard, Log, Metrics
from fedgpt2.config.privacy import Privacy
from fedgpt2.config.run import Checkpoint, MinerRun, Run
from fedgpt2.config.site_terms import AgreedTerms, SiteTerms
from fedgpt2.config.training import Aggregation, Codec, Emulation, Gradient, Optimizer, Ranking, Round
from fedgpt2.errors import UsageError
from fedgpt2.setting_fields import Settings, auto, part_of, setting

# ruff: noqa: RUF009  (groups of settings are immutable, so they can be defaults)


_EPOCHS = "number of passes over the training data; 0: no limit"
_DEVICE = "PyTorch device for computing: cpu, cuda, cuda:N, mps, or auto: cuda if there is one"


@dataclass(frozen=True)
class MinerConfig(Settings):
    """Settings of `fedgpt2 miner`."""

    wallet: Wallet = Wallet()
    axon: Axon = Axon()
    chain: MinerChain = MinerChain()
    model: MinerModel = MinerModel()
    data: MinerSource = MinerSource(source=auto("refinedweb"))
    gradient: Gradient = Gradient()
    limits: MinerLimits = MinerLimits()
    run: MinerRun = MinerRun()
    metrics: Metrics = Metrics()
    log: Log = Log()
    validator: str = setting(
        "",
        "connect to this validator: a link, or HOTKEY@HOST:PORT",
        common=True,
        note="See join.md.",
    )
    device: str = setting("cuda", _DEVICE, common=True)
    name: str = setting("", "name under which this machine appears to the other participants", common=True)
    keep: str = setting("", "folder for final models that validators send; empty: take none")
    _: KW_ONLY
    base: BaseConsent = BaseConsent()
    use_relay: bool = setting(True, "use the relay that a link names, if its address cannot be reached")
    privacy: Privacy = Privacy()
    terms: AgreedTerms = AgreedTerms()

    @property
    def own_data(self) -> DataSource | None:
        """How to read the data of `--data.own`; None unless the miner is a site."""
        if not self.data.own:
            return None
        return replace(part_of(self.data, DataSource), source=self.data.own)


@dataclass(frozen=True)
class JoinConfig(MinerConfig):
    """Settings of `fedgpt2 join`: those of a miner, with defaults for a machine that has only the link."""

    device: str = setting("auto", _DEVICE, common=True)
    keep: str = setting("models", "folder for the final model; empty: take none", common=True)


@dataclass(frozen=True)
class ValidatorConfig(Settings):
    """Settings of `fedgpt2 validator`."""

    wallet: Wallet = Wallet()
    axons: Axons = Axons()
    validator: ReversePort = ReversePort()
    mirror: MirrorStore = MirrorStore()
    chain: Chain = Chain()
    model: Model = Model()
    data: Data = Data()
    round: Round = Round()
    codec: Codec = Codec()
    optimizer: Optimizer = Optimizer()
    aggregation: Aggregation = Aggregation()
    ranking: Ranking = Ranking()
    checkpoint: Checkpoint = Checkpoint()
    limits: Limits = Limits()
    run: Run = Run()
    dashboard: Dashboard = Dashboard()
    log: Log = Log()
    device: str = setting("cuda:0", _DEVICE, common=True)
    rounds: int = setting(0, "number of rounds to train; 0: no limit", common=True, least=0)
    tokens: int = setting(
        0,
        "number of tokens to train on, such as 2.5B; 0: no limit",
        common=True,
        least=0,
        suffixes=True,
    )
    follow: str = setting(
        "",
        "follow the validator at HOTKEY@HOST:PORT and verify its rounds, instead of leading a run",
        note="PORT is the leader's `--followers.port`. See followers.md.",
    )
    followers: Followers = Followers()
    takeover: Takeover = Takeover()
    _: KW_ONLY
    epochs: float = setting(0.0, _EPOCHS, least=0, most=1e9)
    lora: Lora = Lora()
    base: BaseSharing = BaseSharing()
    privacy: Privacy = Privacy()
    terms: SiteTerms = SiteTerms()


@dataclass(frozen=True)
class TrainConfig(ValidatorConfig):
    """Settings of `fedgpt2 train`: those of a validator, and those of the miners that it starts on this machine."""

    validator: ReversePort = ReversePort(port=auto(8089), invite=True)
    dashboard: Dashboard = Dashboard(port=auto(8090))
    run: Run = Run(patience=3, full_length=True)
    device: str = setting(
        "auto", "cpu, cuda (all GPUs), cuda:N, a list such as cuda:0,cuda:2, mps, or auto", common=True
    )
    miners: int = setting(
        0, "number of miner processes on this machine; 0: chosen from its devices", common=True, least=0
    )
    gradient: Gradient = Gradient()
    direct: str = setting(
        "auto",
        "skip verification while training alone: on, off, or auto: unless a setting needs it",
        note="See fine-tune.md.",
    )
    _: KW_ONLY
    epochs: float = setting(0.0, _EPOCHS, common=True, least=0, most=1e9)
    form: str = setting(
        "auto",
        "export of a model that also reads images: published (all of it), text or auto",
        note="With auto, the run's export keeps its form. See models.md.",
    )

    def __post_init__(self) -> None:
        """Raise UsageError for an unknown form, before the run has trained."""
        super().__post_init__()
        check_form(self.form)


@dataclass(frozen=True)
class SimulationConfig(Settings):
    """Settings of `fedgpt2 simulate`: those of a validator, without network and wallet, and those of its miners."""

    miners: int = setting(8, "number of miners, including hostile ones", common=True, least=1)
    attack: str = setting(
        "none",
        "attack: none, absent (take no part), another attack's name, or package.module:function",
        common=True,
        note="See simulation.md.",
    )
    byzantine: int = setting(
        0, "number of hostile miners", common=True, note="`--run.seed` decides which miners they are.", least=0
    )
    rounds: int = setting(
        auto(30), "number of rounds to train; auto: 30, or no limit with --tokens", common=True, least=0
    )
    device: str = setting("cpu", _DEVICE, common=True)
    engine: str = setting(
        "local",
        "where miners compute: local, or ray (a Ray cluster)",
        note="`ray` uses the cluster that `RAY_ADDRESS` names, or this machine.",
    )
    model: Model = Model(preset="nano")
    data: Data = Data(source="sample", windows=auto(2), max_slots=auto(16))
    round: Round = Round()
    gradient: Gradient = Gradient()
    codec: Codec = Codec()
    optimizer: Optimizer = Optimizer(warmup=auto(5))
    aggregation: Aggregation = Aggregation()
    ranking: Ranking = Ranking()
    checkpoint: Checkpoint = Checkpoint(every=100)
    limits: Limits = Limits()
    run: Run = Run(dir="", eval_every=auto(5), eval_windows=auto(32))
    log: Log = Log()
    emulate: Emulation = Emulation()
    tokens: int = setting(
        0, "number of tokens to train on, such as 3.7M; 0: no limit", common=True, least=0, suffixes=True
    )
    epochs: float = setting(0.0, _EPOCHS, least=0, most=1e9)
    lora: Lora = Lora()

    def __post_init__(self) -> None:
        """Raise UsageError for sites, which simulated miners cannot be."""
        super().__post_init__()
        if self.data.sites:
            raise UsageError("--data.sites: a simulation has no sites; try them with `fedgpt2 train` on one machine")
