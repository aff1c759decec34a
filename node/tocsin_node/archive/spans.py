"""Arithmetic on the spans of log entries that an archive holds."""

from collections.abc import Iterable, Iterator
from itertools import pairwise

from msgspec.structs import replace

from tocsin_node.archive.records import Contents, Coverage, Span
from tocsin_node.core.store.state import State


def merged(spans: Iterable[Span]) -> list[Span]:
    """Joins the spans that touch, and sorts them by shard and time."""
    result: list[Span] = []
    for span in sorted(spans, key=lambda each: (each.log, each.from_index, not each.is_imported)):
        if not result or result[-1].log != span.log or result[-1].to_index < span.from_index:
            result.append(span)
        elif result[-1].to_index < span.to_index:
            result[-1] = replace(result[-1], to_index=span.to_index, to_ms=span.to_ms)
    return sorted(result, key=lambda each: (each.shard, each.to_ms, each.to_index))


def lacking(span: Span, own: list[Span]) -> Iterator[Span]:
    """The parts of a peer's span that are not in the merged spans `own`."""
    rest = replace(span, is_imported=False)
    for held in own:
        if held.log != rest.log or held.to_index <= rest.from_index:
            continue
        if held.from_index >= rest.to_index:
            break
        if held.from_index > rest.from_index:
            yield replace(rest, to_index=held.from_index, to_ms=held.from_ms)
        rest = replace(rest, from_index=held.to_index, from_ms=held.to_ms)
    if rest.from_index < rest.to_index:
        yield rest


def before(spans: Iterable[Span], limit: Span | None) -> Iterator[Span]:
    """The spans, or their parts, that precede another. Without one, all of them."""
    for span in spans:
        if limit is None or span.to_index <= limit.from_index:
            yield span
        elif span.from_index <= limit.from_index:
            yield replace(span, to_index=limit.from_index, to_ms=limit.from_ms)


def previous_end_ms(span: Span, spans: list[Span]) -> int:
    """When the gap before one of the merged `spans` began; 0 for a shard's first span."""
    earlier = spans[: spans.index(span)]
    return earlier[-1].to_ms if earlier and earlier[-1].shard == span.shard else 0


def coverage(contents: Contents, state: State, namespace: str, *, skew_ms: int) -> Coverage:
    """What a file holds of a namespace, or of all. Any shard may have owned it in the past."""
    spans = contents.spans
    starts = {span.shard: span.from_ms for span in reversed(spans)}
    ends = {span.shard: span.to_ms for span in spans}
    since = dict.fromkeys(("runs", "definitions"), max(starts.values(), default=state.time_ms))
    for floor in contents.floors:
        if not namespace or floor.namespace in ("", namespace):
            since[floor.table] = max(since[floor.table], floor.time_ms + 1)
    gaps = [(a.to_ms, b.from_ms) for a, b in pairwise(spans) if a.shard == b.shard]
    for shard, last in {span.shard: span for span in spans}.items():
        # Until the import, the file lacks the jobs that last changed before the span.
        if last.from_ms and not last.is_imported and state.sharding.shard(shard):
            gaps.append((last.from_ms, state.time_ms))
    for name in [namespace] if namespace else state.transfers.halts:
        # This node's process of the shard that the namespace came from may be behind.
        halts, owned = state.transfers.halts.get(name), state.sharding.ownership.get(name)
        if halts and owned:
            (quiet_ms, moved_ms), end_ms = halts[-1], ends.get(owned.peer, 0)
            if end_ms < max(quiet_ms, moved_ms - skew_ms):
                gaps.append((end_ms, moved_ms))
    recent = {gap for gap in gaps if gap[1] >= min(since.values())}
    return Coverage(since["runs"], since["definitions"], sorted(recent))
