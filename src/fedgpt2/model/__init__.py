"""The models: their architectures and losses, their tokenisers, their files, and the device on which they compute.

Subpackages:

    device       choose the CPU or GPU, its precision and its threads, and measure its memory
    families     models that transformers computes
    lora         adapters on a frozen base
    tokenizer    text to tokens
    chat         conversations to text, by a chat template
    pretrained   read and write the folders of transformers and peft
    scores       tasks of lm-evaluation-harness

A network:

    network               the interface of all architectures
    gpt2, gpt2_spec       our own GPT-2, and its tensors without torch
    flat_state            all weights or gradients in one buffer
    layer_views           one view of the same tensor of all layers
    stored_tensors        read tensors from safetensors files, one at a time
    attention             attention for a CPU, a Mac and protected rows

Its loss:

    loss                  the next-token loss of a batch, and its gradient
    device_batch          a batch on the device, divided into passes
    packing               documents end to end, with common beginnings only once
    output_head           logits and their loss, a chunk at a time
    gradient_factors      the gradients of single tokens
    precision_check       whether 16 bits are exact enough for a model
    max_seq_len           the longest sequence that a device can train on

The fast step of a GPU:

    varlen_attention      attention within each document of a pack
    compiling             `torch.compile` for a block and the softmax
    cuda_graphs           record kernels, and launch them with one call

Inference:

    generation            draw the tokens that continue prompts
    batch_decoding        the next logits of many texts together
    likelihood            the log-likelihood of given continuations
    inference_pass_size   the tokens of a pass that needs no gradient
"""
