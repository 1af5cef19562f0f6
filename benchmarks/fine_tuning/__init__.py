"""Fine-tuning on one machine, beside transformers, TRL and peft."""
