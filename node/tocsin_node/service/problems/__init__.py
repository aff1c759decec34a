"""What is wrong with jobs: each is undone, blocked or overdue (docs/reference/problems.md).

`scan` alone decides what is a problem, and which problems are urgent. The API's lists,
`Job.problems` and the series for central paging are all built from it.
"""
