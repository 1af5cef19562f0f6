"""What released versions offered and stored, mapped to today's at the door. No other subpackage imports it."""
