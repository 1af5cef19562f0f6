"""Differential privacy for the rows of a site. docs/privacy.md states the guarantee.

accounting   converts between ε and the Gaussian μ, and divides a run's budget
clipping     adds up the gradients of single rows, each with a bounded norm; fits the adapters' frozen half
isolation    computes many rows at once, so that none changes a bit of another
recipe       the noise of a step, and the host's choice of its shape, of the length and of the learning rate
"""
