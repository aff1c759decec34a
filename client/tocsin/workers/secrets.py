"""Secrets that jobs refer to by name. Their values stay on the worker and are masked in output."""

from tocsin.worker._capture._secrets import Masker, Secrets, namespace_of

__all__ = ["Masker", "Secrets", "namespace_of"]
