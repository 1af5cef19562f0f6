"""The Python interface. `import fedgpt2` offers its names, and the commands call them."""
