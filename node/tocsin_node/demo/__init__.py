"""`tocsin demo`: a scratch cluster that loses its leader and a worker, and is audited afterwards.

story.py runs and narrates the steps, audit.py counts the results, and summary.py puts them into
sentences. The processes and the checker come from `tocsin_node.verify`.
"""
