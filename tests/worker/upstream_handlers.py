"""Followers that run in processes of their own."""


def total(ctx):
    parts = ctx.upstream.parts.values()
    return [ctx.upstream.args["size"], sum(len(part.result) for part in parts)]


def missing(ctx):
    return ctx.upstream.part("absent").result
