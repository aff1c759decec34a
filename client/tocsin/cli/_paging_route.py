"""The lines that give a team its pages in `alertmanager.yml` (docs/operations/paging.md)."""


def route_advice(team: str) -> str:
    """The receiver's prefix keeps it apart from the platform's own receivers.

    The route has its own `group_by`, because a site's coarser one would merge a pager's incidents.
    """
    return f"""\
With central paging, add this route and receiver to alertmanager.yml, with the team's pager:
route:
  routes:
    - matchers: ['tocsin_namespace="{team}"']
      receiver: team-{team}
      group_by: [job, alertname, tocsin_namespace, kind, tocsin_job, since, again]
receivers:
  - name: team-{team}
    webhook_configs: [{{url: "https://pager.example/{team}"}}]"""
