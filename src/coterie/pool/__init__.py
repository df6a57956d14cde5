"""A standing pool, which keeps a queue of jobs and decides which run each device joins.

Jobs are ordinary runs in processes of their own, and machines keep their work while the pool is
silent. All lasting state is in the queue's database and in the runs' event logs, so the pool may be
killed at any time.
"""
