"""The `tocsin` commands that need the `node` extra. `tocsin.cli` loads each when it is used."""
