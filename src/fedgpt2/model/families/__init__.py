"""Any dense causal language model of transformers, computed by the library's own modules.

Only the subpackage `known` knows single families. Any other model is examined once, in a process of its own.

    spec                    the architecture, which gives a model's sizes without torch or transformers
    description             what orders and runs say of a model
    optional_libraries      whether transformers, peft and bitsandbytes are installed
    examination, examiner   start the process that examines a model, and that process
    probing                 its trials of how the model computes
    tensor_listing          its list of the model's tensors
    building                build a model without weights
    network                 give it the interface `Network`
    forward_pass            run it as far as its output head
    fused_attention         the attention that we give to transformers
    packed_documents        tell transformers whether a sequence has several documents
"""
