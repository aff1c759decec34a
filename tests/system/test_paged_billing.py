"""A page lasts until a team has finished its billing, and finishing it charges nobody twice."""

import json
import re
import shlex

from tests.support.cluster import PATIENCE_S
from tests.support.paged_billing import NIGHTS, paged_billing
from tests.support.waiting import until
from tests.system.test_paging import until_lasting
from tocsin import Client


def undone_pages(billing, status):
    """Without the second alert that a further failure adds."""
    pages = (each for each in billing.pages(status) if "again" not in each["labels"])
    return [each for each in pages if each["labels"]["alertname"] == "TocsinJobUndone"]


def test_three_commands_end_a_page_that_outlasts_successes_and_a_killed_leader(tmp_path):
    with paged_billing(tmp_path) as billing:
        with Client(credentials=billing.scratch.credentials, timeout=PATIENCE_S) as admin:
            billing.scratch.kill(until(lambda: admin.cluster_status().leader_id))
        until_lasting(billing.pager, "count(up == 0) and on () tocsin_job_undone_count == 2")
        assert undone_pages(billing, "resolved") == []
        page = undone_pages(billing, "firing")[-1]["annotations"]
        assert re.fullmatch(r"pay/bill has undone work \([12] on its list\)", page["summary"])
        assert re.fullmatch(r"http://127.0.0.1:\d+/\?namespace=pay#undone", page["dashboard"])

        listing, repair = map(shlex.split, re.findall(r'"tocsin (.*?)"', page["description"]))
        until(lambda: re.search(r"(?s)globex.*hooli.*initech +stuck", billing.tocsin(*listing)))
        billing.tocsin("job", "dismiss", "pay/bill", "--part", "globex", "--note", "account closed")
        billing.tocsin(*repair, "--yes")

        until(lambda: undone_pages(billing, "resolved"))
        until(lambda: len(billing.lines("reports")) >= len(NIGHTS))
        until_lasting(billing.pager, 'absent(ALERTS{tocsin_namespace="pay"})')
        charges = [f"{night} {name}" for night in NIGHTS for name in ("acme", "hooli", "initech")]
        assert billing.lines("ledger") == sorted([*charges, "1 globex"])
        assert billing.lines("reports") == list(map(str, NIGHTS))
        until(lambda: not any(each.is_open for each in billing.pager.incidents.copy().values()))


def test_the_dismissal_of_each_run_ends_the_page_and_no_other_page_follows(tmp_path):
    with paged_billing(tmp_path) as billing:
        charged = billing.lines("ledger")
        for row in json.loads(billing.tocsin("job", "list", "pay/bill", "--undone", "-o", "json")):
            billing.tocsin("job", "dismiss", "pay/bill", "--run", row["run"], "--yes")
        until(lambda: billing.lines("reports") == ["1", "4", "6"])

        until(lambda: undone_pages(billing, "resolved"))
        until_lasting(billing.pager, 'absent(ALERTS{tocsin_namespace="pay"})')
        until(lambda: not any(each.is_open for each in billing.pager.incidents.copy().values()))
        billing.tocsin("doctor", "--team")
        added = set(billing.lines("ledger")) - set(charged)
        assert not added & {"2 globex", "3 hooli", "5 initech"}
