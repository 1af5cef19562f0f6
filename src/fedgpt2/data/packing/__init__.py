"""Pack conversations into sequences: `examples` tokenises, `best_fit` arranges, `packed_pages` writes."""
