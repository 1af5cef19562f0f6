"""The planner: who works in the next round, by which algorithm, and on how much text. No sockets and no clocks.

The *host* is the operator's own miner on the validator's machine. Only miners on other machines are left out.
Its rules are these; studies/planner.md has the reasons:

1. Rounds are sized for the group that is forecast to reach a loss soonest, at the speeds and links of the present.
2. That group sends gradients, unless streaming is faster or a newcomer's download needs more than a round.
3. Newcomers download the weights two at a time, unless the run ends too soon for that.
4. A miner goes if it stays outside that group for 20 seconds, keeps missing its orders, or fails its audits.
5. All of them go if the run is measured to be slower than the host alone, at the speed that the host has now.
6. Whoever holds unsent steps hands them in first.

Each module answers one question:

    round_plan         What is the plan of this round? It asks the others.
    lineup             Who gets an order, and by which algorithm? Rules 1 to 6.
    forecast           How long would a run take on given machines, with gradients or with streaming?
    best_group         Which of these machines help, and why do the others not?
    gain               What has the present group gained against one machine?
    gradient_orders    How large is each order in a round of gradients?
    streaming_orders   How large is it in a streaming round?
    data_supply        How much data is left for each order?
    run_sizes          How long is the run, and how large are its transfers?
    candidates         Which speed and link is each miner believed to have?
    workload           What have the rounds measured? `speed` and `link_speed` do that for one miner.
    membership         In which state is each miner, and has it the weights?
    roster             Which miners may get an order in this round?
    rotation           Whose turn is it if there are more miners than slots?
    quorum             How many answers does a step need?
    cannot_stream      May a miner that cannot stream be set aside?
    schedule           Which batch size and learning rate are due?
"""
