"""The dashboard's pages."""

from starlette.routing import BaseRoute

ROUTES: list[BaseRoute] = []
