"""Show a run as plain lines, as JSON or on a live console.

A validator reports events to an `observer`. They add up to one `view`, which all screens render.

    the view          view, progress, site_rows, protected_run, miner_names, recent_notices, console_totals
    the choice        log_format picks the screen; among_friends decides whether it speaks of audits and pay
    a validator's     lines, json_lines, console, loss_chart, experiment_trackers (TensorBoard, Weights & Biases)
    a miner's         miner_lines, miner_display
    the terminal      display, captured_output, safe_stream
    words             formatting, waiting, failure_reasons, exclusions, miner_concerns
"""
