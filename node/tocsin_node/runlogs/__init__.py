"""Run logs: best-effort files of the web processes, kept outside Raft on two members each."""
