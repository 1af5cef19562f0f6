"""`fedgpt2 conformance`: act as the validator of a miner, and show where the miner departs from the protocol.

program             runs all checks, whose results `report` prints
gradient_checks     tokens, gradients, codecs and the work log
local_step_checks   the states of local steps
delivery_checks     broken connections, repeated orders, receipts and time limits
request_cases       single wrong requests, which `request_writer` writes and `raw_http` sends
miner_under_test    complete orders, and their answers
"""
