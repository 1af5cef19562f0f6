"""The rivals: training loops as a careful user writes them. They import nothing of the product."""
