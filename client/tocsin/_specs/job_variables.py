"""Replaces `{{var.NAME}}` in parsed job files, and warns of text that nothing will expand.

Each value is replaced once and stays one value, so a variable cannot change a file's structure.
"""

import json
import re
from collections.abc import Mapping
from dataclasses import replace

from tocsin._input.documents import Parsed
from tocsin._input.tree import FAULTS_MAX, Fault, Node, join, matching_key, shown
from tocsin._input.variables import NAME
from tocsin._mistakes import Mistake
from tocsin.workers.http_payload import PLACES

INSERTED_CHARS_MAX = 32_000_000  # in all files together

# A malformed placeholder also matches, without a name.
_PLACE = rf"\{{\{{\s*var\.(?:({NAME})\s*(\|\s*text\s*)?\}}\}}|[^{{}}\n]*\}}*)"
_LEFTOVER = r"(?i)\{\{\s*(?:vars?|env)\.[\w.| -]{0,140}\}{0,2}"
_OF_WORKER = rf"\{{\{{\s*(?:(?:secret|response)\.[^{{}}\s]*|{'|'.join(sorted(PLACES))})\s*\}}\}}"
_DOLLAR = r"\$\{[A-Za-z_][^{}\n]{0,80}\}|(?<!\$)\$[A-Z][A-Z0-9_]{0,80}\b"
# Bodies and arguments have other uses for these, as in GraphQL, and `?$top=1` is OData.
_DOLLAR_OF_SETTING = r"|(?<![\w$])\$[a-z]\w{0,80}\b(?!=)|\$\([^()\n]{1,80}\)|^~(?=/)"
_NUMBER = r"-?(0|[1-9][0-9]{0,99})(\.[0-9]+)?"
# The paths at which a number or boolean differs from its text, and is allowed.
_TYPED = (
    r"(?i)args\.|params\.(?!.*\.description$)|http\.(?!(secret_)?headers|body|oauth2|poll_(un|fa))"
    r"|kubernetes\.(?!.*(name|\.value|\b(args|command|values)\[\d+\])$"
    r"|.*(labels|annotations|nodeSelector)\.)"
)
# The values of environment variables, which are often empty on purpose.
_MAY_BE_EMPTY = r"(?i)env[.\[]|kubernetes\..*\benv\[\d+\]\.value$"
# The paths that a shell may expand, or that only people read.
_MAY_HAVE_DOLLAR = (
    r"(?i)((parts.)?command|(params\..*)?description|kubernetes.*\.(command|args)\[\d+\])$"
)


class Variables:
    """The variables of one command. With `values` of None, it only warns."""

    def __init__(self, values: Mapping[str, Node] | None = None) -> None:
        self.values = values
        self.used: set[str] = set()
        self._inserted_chars = 0

    def fill(self, job: Parsed) -> Parsed:
        """Returns a copy, since aliases share nodes. Adds to the job's faults and warnings."""
        return replace(job, node=self._filled(job, job.node, ""))

    def _filled(self, job: Parsed, node: Node, path: str) -> Node:
        if isinstance(node.value, list):
            items = [self._filled(job, each, join(path, n)) for n, each in enumerate(node.value)]
            return Node(items, node.line)
        if isinstance(node.value, dict):
            members = {}
            for key, each in node.value.items():
                if "{{" in key and re.search(_PLACE, key):
                    message = "variables are replaced in values, not in keys"
                    fault = Fault(path, message, each.line, mistake=Mistake.PLACEHOLDER)
                    (job.warnings if self.values is None else job.faults).append(fault)
                members[key] = self._filled(job, each, join(path, key))
            return Node(members, node.line)
        text = node.value
        if not ("{{" in text or "$" in text or "~" in text):
            return node
        if self.values is not None and re.search(_PLACE, text):
            filled = re.sub(_PLACE, lambda place: self._value(job, place, path, node.line), text)
            if path.lower() == "payload" and filled.startswith("@") and text[0] != "@":
                job.faults.append(Fault(path, "a variable that starts with @ would name a file"))
            node = Node(filled, node.line, self._is_typed(job, text, path))
        if warning := self._unexpanded(job.node, text, str(node.value), path):
            # Other tools have placeholders such as {{env.NAME}}.
            is_variable = re.match(r"(?i)\{\{\s*var", warning)
            mistake = Mistake.PLACEHOLDER if is_variable else ""
            job.warnings.append(Fault(path, warning, node.line, mistake=mistake))
        return node

    def _value(self, job: Parsed, place: re.Match[str], path: str, line: int) -> str:
        name, values = place[1], self.values or {}
        if len(job.faults) > FAULTS_MAX:
            return ""
        if name is None:
            problem = f"got {shown(place[0])}, expected {{{{var.NAME}}}} or {{{{var.NAME|text}}}}"
        elif name not in values:
            meant = matching_key(name, values)
            fix = f"did you mean {meant}?" if meant else "set it with --var or --var-file"
            problem = f"the variable {name} is not defined; {fix}"
        else:
            value = str(values[name].value)
            if name not in self.used and (found := re.search(_OF_WORKER, value)):
                message = f"the variable {name} contains {found[0]}, which a worker may replace"
                job.warnings.append(Fault(path, message, line))
            if not value.strip() and not re.match(_MAY_BE_EMPTY, path):
                message = f"the variable {name} is empty; give it a value"
                empty = Fault(path, message, line, mistake=Mistake.EMPTY_VARIABLE)
                if empty not in job.warnings[-FAULTS_MAX:]:
                    job.warnings.append(empty)
            self.used.add(name)
            self._inserted_chars += len(value)
            if self._inserted_chars <= INSERTED_CHARS_MAX:
                return value
            problem = f"variables add too much text; the limit is {INSERTED_CHARS_MAX:,} characters"
        if (fault := Fault(path, problem, line)) not in job.faults:
            job.faults.append(fault)
        return ""

    def _is_typed(self, job: Parsed, written: str, path: str) -> bool:
        """Whether a placeholder gives a number or boolean, which must keep its exact spelling."""
        place = re.fullmatch(_PLACE, written)
        value = (self.values or {}).get(place[1]) if place and not place[2] else None
        if not (value and value.plain and re.match(_TYPED, path)):
            return False
        param = re.match(r"(?i)(params\.[^.]+)\.(default|choices)", path)
        if param and isinstance(job.node.find(f"{param[1]}.type")[1].value, str):
            return False  # The parameter's own type converts the text.
        text = str(value.value)
        if re.fullmatch(f"true|false|{_NUMBER}", text) and json.dumps(json.loads(text)) == text:
            return True
        if re.fullmatch(f"(?i)true|false|yes|no|on|off|{_NUMBER}", text):
            fix = "write true, false or a number like 1.5, or confirm it with {{var.NAME|text}}"
            mistake = Mistake.UNQUOTED if text.lower() in ("true", "false") else ""
            job.warnings.append(Fault(path, f"{text} is sent as text; {fix}", mistake=mistake))
        return False

    def _fix_in_variable(self, written: str, leftover: str) -> str:
        """Advice for a leftover that a variable inserted, where a placeholder would not help."""
        for name in dict(re.findall(_PLACE, written)):
            if self.values and name in self.values and leftover in str(self.values[name].value):
                return f"write the value of {name} in full, unless it is a secret"
        return ""

    def _unexpanded(self, job: Node, written: str, text: str, path: str) -> str:
        if found := re.search(_LEFTOVER, text):
            rule = "`job apply` replaces {{var.NAME}} once, and only with --var or --var-file"
            fix = self._fix_in_variable(written, found[0]) or rule
            return f"{found[0]} is stored as text; {fix}"
        if path in ("command", "parts_command") and self.values:
            for name in sorted(self.values.keys() & re.findall(r"\$\{?(\w+)", text)):
                own = (job.find(f"{key}.{name}")[1].value for key in ("env", "secret_env"))
                if f"{name}=" not in text and not any(isinstance(each, str) for each in own):
                    return f'${name} is read on the worker; add it to env as "{{{{var.{name}}}}}"'
        if re.match(_MAY_HAVE_DOLLAR, path) or (
            path.startswith(("payload", "args"))
            and job.find("handler")[1].value in ("shell", "kubernetes")
        ):
            return ""
        is_setting = re.match(r"env\.|(http\.)?(url|parts_url|headers)", path)
        if not (found := re.search(_DOLLAR + (_DOLLAR_OF_SETTING if is_setting else ""), text)):
            return ""
        fix = "use {{var.NAME}} with --var, unless it is a secret"
        fix = self._fix_in_variable(written, found[0]) or fix
        if path.startswith("env."):
            fix = f"export it in the command, or {fix}"
        return f"nothing expands {found[0]} here; {fix}"
