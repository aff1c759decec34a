"""The Tocsin server. CONTRIBUTING.md has the code map, and .importlinter the layers."""
