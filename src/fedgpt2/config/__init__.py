"""The settings of miner, validator and simulation, with defaults and help texts; one frozen dataclass per group.

The groups, which `setting_fields` beside this package declares:

    programs            all groups of each command
    data, model         the data set; the model and its adapters
    column_text         the syntax of `--data.question` and `--data.answer`
    training            rounds, gradients, codecs, aggregation, optimizer and ranking
    run, output         folder, evaluations and checkpoints; live page, metrics and printed lines
    network, limits     wallet, addresses and subnet; what another machine may cost this one
    followers           several validators in one run
    privacy             the sites' privacy budget
    site_terms          the terms to which sites agree
    forecast            `fedgpt2 plan`

How they get their values:

    flags               the name, type and range of each
    sources, toml_file  values from the environment, a file or Python objects
    defaults            the table of defaults that depend on other settings
    default_rows        how that table is written and read
    conditions          the conditions in it
    changed_defaults    what the user is told about it
    direct_rounds       whether `train` checks its own rounds
    site_restrictions   what a run with sites fixes or refuses
"""

from fedgpt2.config.data import Data, DataSource, MinerSource
from fedgpt2.config.followers import Followers, PromoteSettings, Takeover
from fedgpt2.config.limits import Limits, MinerLimits, PeerLimits
from fedgpt2.config.model import PRESETS, BaseConsent, BaseSharing, Lora, MinerModel, Model, ModelSize
from fedgpt2.config.network import Axon, Axons, Chain, MinerChain, MirrorStore, ReversePort, Wallet
from fedgpt2.config.output import Dashboard, Log, Metrics
from fedgpt2.config.privacy import Privacy
from fedgpt2.config.programs import MinerConfig, SimulationConfig, TrainConfig, ValidatorConfig
from fedgpt2.config.run import Checkpoint, MinerRun, Run
from fedgpt2.config.site_terms import SiteTerms
from fedgpt2.config.training import Aggregation, Codec, Emulation, Gradient, Optimizer, Ranking, Round
from fedgpt2.setting_fields import path_of, setting

__all__ = [
    "PRESETS",
    "Aggregation",
    "Axon",
    "Axons",
    "BaseConsent",
    "BaseSharing",
    "Chain",
    "Checkpoint",
    "Codec",
    "Dashboard",
    "Data",
    "DataSource",
    "Emulation",
    "Followers",
    "Gradient",
    "Limits",
    "Log",
    "Lora",
    "Metrics",
    "MinerChain",
    "MinerConfig",
    "MinerLimits",
    "MinerModel",
    "MinerRun",
    "MinerSource",
    "MirrorStore",
    "Model",
    "ModelSize",
    "Optimizer",
    "PeerLimits",
    "Privacy",
    "PromoteSettings",
    "Ranking",
    "ReversePort",
    "Round",
    "Run",
    "SimulationConfig",
    "SiteTerms",
    "Takeover",
    "TrainConfig",
    "ValidatorConfig",
    "Wallet",
    "path_of",
    "setting",
]
