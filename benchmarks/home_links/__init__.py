"""Groups that train over home connections."""
