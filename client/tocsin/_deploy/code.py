"""What a sync knows of an application's code, and the names under which its workers serve it.

A handler is named after its function, so renaming the function would change the stored handler.
Old workers could then take none of the job's runs, and new workers none that keeps its definition
for a checkpoint. So a function whose job has `name="remind"` is also served under the "alias"
`APP.remind`, which is the handler of a function called `remind`. A stored job that has the alias
keeps it. Any other job gets the function's own name.
"""

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property

from tocsin._signature import Parameters
from tocsin._specs.job_code import Declaration
from tocsin._specs.job_documents import Document
from tocsin.types import Job
lazy from tocsin.worker._attempts._handler import Handler


@dataclass(frozen=True, kw_only=True)
class Code:
    """One version of an application.

    Attributes:
        namespace: That of its bare job names; None if the credential decides.
        handlers: All that its workers serve, by name or alias.
        aliases: The handler that each alias stands for.
        queues: Those that its workers serve.
        warnings: What the worker has found itself.
        is_for_dev: `tocsin dev` deploys it, and then replaces its only worker.
    """

    app: str
    namespace: str | None
    declarations: Sequence[Declaration]
    handlers: Mapping[str, Handler]
    aliases: Mapping[str, str]
    queues: Collection[str]
    warnings: Sequence[str]
    is_for_dev: bool

    @cached_property
    def functions(self) -> dict[str, Parameters]:
        """The declared functions, by the name or alias of their handlers."""
        named = {each.document.job.handler: each.parameters for each in self.declarations}
        return named | {alias: named[handler] for alias, handler in self.aliases.items()}

    def own_name(self, handler: str) -> str:
        return self.aliases.get(handler, handler)


def with_handler_kept(code: Code, document: Document, stored: Job | None) -> Document:
    if stored is None or code.aliases.get(stored.handler) != document.job.handler:
        return document
    return replace(document, job=replace(document.job, handler=stored.handler))


def alias_clashes(
    code: Code, documents: Sequence[Document], stored: Mapping[str, Job]
) -> Iterator[tuple[Document, str]]:
    """Yields each job for which an alias would let a worker call the wrong function, and why."""
    functions = {each.name: code.own_name(each.job.handler) for each in documents}
    earlier = _earlier_aliases(code, stored, functions)
    busy = {job.handler: job for job in stored.values() if job.active_run_count or job.undone_count}

    def has_function(job: Job, handler: str) -> bool:
        """Whether a stored job has a handler's function in the new code, or had it before."""
        default = f"{code.app}.{code.functions[handler].function.__name__}"
        was_named_so = job.handler == default != _alias(code, job.name)
        return functions.get(job.name) == handler or was_named_so

    for document in documents:
        function = functions[document.name]
        other = earlier.get(document.job.handler)
        if other is not None and not has_function(other, function):
            yield document, _served_by_old_workers(other, document.job.handler)

        alias = _alias(code, document.name)
        is_new_alias = document.name not in stored and code.aliases.get(alias) == function
        other = busy.get(alias)
        if is_new_alias and other is not None and functions.get(other.name) != function:
            yield document, _served_by_new_workers(other, alias)


def _earlier_aliases(
    code: Code, stored: Mapping[str, Job], declared: Collection[str]
) -> dict[str, Job]:
    """The stored jobs by the aliases that the running workers may have for their functions."""
    user_counts = Counter(job.handler for job in stored.values())
    found = {}
    for job in stored.values():
        alias = _alias(code, job.name)
        if job.handler == alias:
            # If the job is gone, its function has probably only been given to another job.
            is_alias = job.name in declared and user_counts[alias] == 1
        else:
            is_alias = job.handler.startswith(f"{code.app}.") and not user_counts[alias]
        if is_alias:
            found[alias] = job
    return found


def _alias(code: Code, job: str) -> str:
    return f"{code.app}.{job.rpartition('/')[2]}"


def _served_by_old_workers(other: Job, handler: str) -> str:
    return (
        f"until they restart, workers serve the handler {handler} with the function of "
        f"{other.name}; give this function another name, or its job a handler option"
    )


def _served_by_new_workers(other: Job, alias: str) -> str:
    return (
        f"because of the job's name, workers would also call it for the handler {alias}, under "
        f"which {other.name} has work left; choose another name, or give the job a handler option"
    )
