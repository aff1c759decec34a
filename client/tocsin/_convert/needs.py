"""Converts `Job.needs`."""

from tocsin._convert.common import wire_duration
from tocsin.types import Need
from tocsin.v1 import job_pb2


def to_need(need: Need) -> job_pb2.Need:
    return job_pb2.Need(
        job=need.job,
        only_last=need.only == "last",
        offset=wire_duration(need.offset) if need.offset else None,
        ignore_skipped=need.if_skipped == "ignore",
        fail_fast=need.on_failure == "fail",
        same_day=need.match == "day",
    )


def from_need(message: job_pb2.Need) -> Need:
    return Need(
        message.job,
        match="day" if message.same_day else "time",
        only="last" if message.only_last else "all",
        offset=message.offset.ToTimedelta(),
        if_skipped="ignore" if message.ignore_skipped else "wait",
        on_failure="fail" if message.fail_fast else "wait",
    )
