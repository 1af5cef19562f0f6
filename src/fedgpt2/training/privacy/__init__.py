"""Differential privacy for the rows of a site. docs/privacy.md states the guarantee.

accounting     converts between ε and the Gaussian μ, and divides a run's budget
clipping       adds up the gradients of single rows, each with a bounded norm
isolation      computes many rows at once, so that none changes a bit of another
noise          draws the noise of a step from a secret key, and computes how much is needed
recipe         the host's choice of length, learning rate and shape of the noise
first_factor   the frozen half of the adapters, fitted to public text

The guarantee rests on the first four, which a site runs. The other two only decide how much is learnt.
"""
