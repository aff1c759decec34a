"""Says hello every five seconds.

    python examples/hello.py        # Ctrl-C waits for running attempts, then exits

The job stays in the cluster. If you stop the program, the next run waits until you start it again.
"""

from tocsin import Client, Context, Worker

worker = Worker()


@worker.handler
def greet(ctx: Context, name: str) -> str:
    print(f"{ctx.run}, attempt {ctx.attempt}: hello, {name}", flush=True)
    return f"hello, {name}"


if __name__ == "__main__":
    with Client(timeout=60) as client:  # finds the nodes in ./cluster.yaml
        client.apply_job("examples/hello", handler=greet, every="5s", args={"name": "world"})
    worker.run()
