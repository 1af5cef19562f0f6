"""The miner: it accepts signed orders from validators and answers each with a gradient.

An order passes through these files:

    axon             the HTTP server; `shared_memory` serves validators on this machine
    service          the answer to each request, independent of HTTP
    order_checks     what an order must satisfy before anything is allocated for it
    scheduler        which order is worked on; `time_sharing` shares the time among validators
    job              the work on one order, from its inputs to the signed answer
    order_inputs     its manifest, data and weights while they arrive
    corpus           its sequences; `page_cache` keeps those that a validator has sent
    training_core    the computation, which simulated miners share; `trainer` has the device and the model
    answer_encoding  the encoded result

Around them:

    program          start and end of `fedgpt2 miner` and `fedgpt2 join`
    registration     the miner on a subnet
    base_models      the frozen bases of LoRA runs
    workspace        the buffers of each run; `eviction` decides which runs stay in memory
    work_ahead       the next order's steps, taken while the update is on its way
    threads          blocking work that can be cancelled
    journal          the last order of each run, and the receipts, on disk
    kept_states      the weights of local steps, for exact checks
    testimonies      what became of the last orders, for followers
    leaving          what a stopped miner finishes first
    news             the progress of the run; `final_model` keeps its result
    metrics          counts for Prometheus
    site             a miner with data of its own
"""
