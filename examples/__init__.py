"""Examples of plugins and miners. Without this file, `import examples` would find a package that Opacus installs."""
