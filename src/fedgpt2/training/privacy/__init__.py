"""Differential privacy for the rows of a site. docs/privacy.md states the guarantee.

accounting        converts between ε and the Gaussian μ, and divides a run's budget
clipping          adds up the gradients of single rows, each with a bounded norm
isolation         computes many rows at once, so that none changes a bit of another
noise             the noise of a step, and what it costs
decoys            made-up rows that hide the length of the real ones
hyperparameters   the host's choice of the length, the learning rate and the shape of the noise
adapter_init      fits the adapters' frozen half to public text
"""
