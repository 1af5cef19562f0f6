"""The protocol of docs/protocol.md: messages, records, keys and signatures. Independent of sockets and torch.

Between validator and miner:

    messages        orders, contributions and receipts, and their JSON
    tensors         the layout of encoded weights and gradients
    digests         the hashes that identify blobs, models and orders
    deal            how orders name training sequences
    streaming       orders for local steps
    work_log        the sketches by which work is audited
    step_log        the weights of each local step, for exact checks
    base_model      the offer of a LoRA run's frozen base
    sites           the questions to a site, and its answers
    shared_memory   the messages between programs on one machine
    news            the progress of a run, and its final model
    miner_name      the name that a miner gives itself
    public_detail   the fixed sentences that a miner sends in place of an error's text

Between validators:

    following       what a leader tells its followers
    leadership      which of them leads

What is stored:

    round_record    the record of a round; `miner_status` and `pay` have parts of it

`identity` has the keys and signatures.
"""
