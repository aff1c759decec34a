"""`tocsin shard`, and the commands for the whole cluster, against real processes."""

import json

from tests.support.shard_processes import running


async def test_from_one_shard_to_two_and_back(tmp_path):
    with running(tmp_path, 3) as cluster:

        def tocsin(line, code=0):
            done = cluster.tocsin(*line.split())
            assert done.returncode == code, done.stdout + done.stderr
            return done

        def as_json(line):
            return json.loads(tocsin(f"{line} -o json").stdout)

        tocsin("job create billing/invoice --every 1h --command true")
        tocsin("job create reports/daily --after billing/invoice --command true")
        assert [shard["jobCount"] for shard in as_json("shard list")] == ["2"]
        assert "no shard 1" in tocsin("shard move billing --to 1", 3).stderr

        added = tocsin(f"shard add --port-offset {cluster.free_offset()}")
        assert "added shard 1 on the ports raft" in added.stderr
        assert "unknown namespace: biling" in tocsin("shard move biling --to 1", 3).stderr

        (planned,) = as_json("shard move billing --to 1 --dry-run")
        assert (planned["state"], list(planned["ties"])) == ("MOVE_STATE_PLANNED", ["reports"])
        assert "fencing tokens" in tocsin("shard move billing --to 1").stderr
        assert as_json("shard find reports") == [{"namespace": "reports", "shard": 1}]
        assert "already on shard 1" in tocsin("shard move billing --to 1").stderr
        assert [move["state"] for move in as_json("shard moves")] == ["MOVE_STATE_DONE"]

        assert tocsin("cluster leader transfer n3 --shard 1").stdout == "n3 leads\n"
        status = tocsin("cluster status").stdout
        assert "2 jobs" in status
        assert "1 n3" in status
        findings = as_json("doctor")["findings"]
        compared = {each["subject"] for each in findings if each["check"] == "states"}
        assert {"n1", "n1 in shard 1", "n2 in shard 1", "n3 in shard 1"} <= compared

        tocsin("shard remove 1", 4)
        tocsin("shard balance --empty 1")
        tocsin("shard remove 1")
        assert [shard["jobCount"] for shard in as_json("shard list")] == ["2"]
