"""The settings of miner, validator and simulation, with defaults and help texts; one frozen dataclass per group.

`sources` reads their values; `defaults` gives values to those that the user has left to the run.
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
