"""Prints the table of `tocsin._secret_forms` as JSON, for the JavaScript worker."""

import json

from tocsin._secret_forms import FORMS, OTHER_VARIABLE, SECRET_VARIABLE


def table() -> str:
    forms = [
        {"marks": form.marks, "pattern": form.pattern, "spansWords": form.spans_words}
        for form in FORMS
    ]
    members = {"secretVariable": SECRET_VARIABLE, "otherVariable": OTHER_VARIABLE, "forms": forms}
    return json.dumps(members, indent=2)


if __name__ == "__main__":
    print(table())
