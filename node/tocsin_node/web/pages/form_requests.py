"""Reads the form that an editor posts, and answers one that cannot be saved."""

from collections.abc import Sequence

from starlette.responses import JSONResponse, Response

from tocsin.errors import InvalidArgument
from tocsin_node.web import guards
from tocsin_node.web.pages import form_choices
from tocsin_node.web.pages.form_fields import Problem
from tocsin_node.web.pages.view import View

FORM_BYTES_MAX = 2 * 1024 * 1024


async def read_form(view: View, name_field: str) -> dict[str, str]:
    """The form's fields. A bare name is put in the namespace that the form started in."""
    await view.identify()  # before any parsing
    form = await guards.read_object(view.request, FORM_BYTES_MAX)
    if not all(isinstance(value, str) for value in form.values()):
        raise InvalidArgument("form fields must be strings")
    name = form.get(name_field, "").strip()
    if "/" not in name:
        namespace = form.get("namespace") or form_choices.first_namespace(view)
        form[name_field] = f"{namespace}/{name}"
    return form


def refusal(noun: str, problems: Sequence[Problem]) -> Response:
    title = f"This {noun} cannot be saved yet."
    return JSONResponse({"title": title, "problems": [each._asdict() for each in problems]})
