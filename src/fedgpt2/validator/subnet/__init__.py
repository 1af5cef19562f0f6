"""A validator on a Bittensor subnet: it finds its miners on the chain, and pays them by the weights that it sets.

polling    reads the subnet, connects the registered miners, and sets the weights
epoch_pay  stores and sends the payouts of a run that pays by periods
payouts    decides when a payout is made and sent, and what its weights are
arrears    makes up for weights that the chain has revealed too early
"""
