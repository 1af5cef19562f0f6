"""The exchange with the miners: finding and connecting them, writing orders, and collecting contributions.

connections        puts the parts below together for a leader
ports              the miners' addresses, and the port for those that connect themselves
discovery          connects the miners, after checking their keys
compatibility      decides whether a miner can take part, and in which codecs
base_supply        brings a miner the base model of a LoRA run
invitation         lets in the miners that have a link
invitation_upkeep  keeps these links working; `invitation_notices` words what the host is told of them
relay              chooses the relay that the links name, and waits there
orders             writes and signs the orders
collector          sends them, and collects the contributions, while the validator's `tenure` lasts
time_limit         how long a round waits; `downloads` of the weights may outlast it
outage             what happens after a round without a gradient or a quorum
receipts           delivers the result of each round
"""
