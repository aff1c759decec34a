"""The rules of a move of namespaces: at home, on its source and on its target."""
