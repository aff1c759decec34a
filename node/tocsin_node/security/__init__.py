"""TLS certificates, and the files of a secured cluster: creating, reloading and rotating them."""
