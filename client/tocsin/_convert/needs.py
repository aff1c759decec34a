"""Converts `Job.needs` and the times that they pair."""

from __future__ import annotations

from collections.abc import Iterable

from tocsin._convert.common import from_timestamp, wire_duration
from tocsin.types import JobTimes, Need
from tocsin.v1 import job_pb2


def to_need(need: Need) -> job_pb2.Need:
    return job_pb2.Need(
        job=need.job,
        only_last=need.only == "last",
        offset=wire_duration(need.offset) if need.offset else None,
        ignore_skipped=need.if_skipped == "ignore",
        fail_fast=need.on_failure == "fail",
    )


def from_need(message: job_pb2.Need) -> Need:
    return Need(
        message.job,
        only="last" if message.only_last else "all",
        offset=message.offset.ToTimedelta(),
        if_skipped="ignore" if message.ignore_skipped else "wait",
        on_failure="fail" if message.fail_fast else "wait",
    )


def from_job_times(messages: Iterable[job_pb2.JobTimes]) -> tuple[JobTimes, ...]:
    return tuple(
        JobTimes(
            job=each.job,
            from_time=from_timestamp(each.from_time),
            to_time=from_timestamp(each.to_time),
            count=each.count,
        )
        for each in messages
    )
