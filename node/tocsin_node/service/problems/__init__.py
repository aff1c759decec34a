"""The RPCs about blocked jobs, which cannot run until someone acts.

A "stall" here is one cause that blocks a job. The code in leader/blocked/ finds these causes.
"""
