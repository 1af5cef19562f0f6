"""The exchange with the miners: finding and connecting them, writing orders, and collecting contributions."""
