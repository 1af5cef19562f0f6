"""Decide which of the validators of a run leads, and let this process lead or follow accordingly.

candidate     this validator's part: it watches, claims a vacant term, and plays its role
peers         it asks the other validators for their state, and answers them
election      who may claim a term; by default, the operator decides who gets it
etcd, chain   the elections that decide by themselves
"""
