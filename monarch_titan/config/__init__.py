"""Turn a TOML file, a recipe or arguments into one checked configuration, and write it back as TOML."""
