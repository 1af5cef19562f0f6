"""What cheating miners earn, and what hostile ones do to the model."""
