"""Simulate a run: honest and hostile miners in the same process as the validator.

program             runs a simulation; `participants` draws its miners, and `result` sums it up
miners              all miners of a round: `honest_miners`, and `hostile_work` for the `attacks`
memory_link         the link to a miner in this process; `pending_orders` holds the orders of a round
emulated_links      the times of stated speeds and links (`--emulate`)
ray_engine          the gradients on a Ray cluster
hostile_process     the attacks in a real miner's process, outside any simulation
"""
