"""The web dashboard and its Prometheus metrics.

Events are folded into a `digest` of bounded size, which `index` caches next to the log. `view`
turns the digest into the data that `page/` draws, and `app` sends the parts that have changed.
`actions` decides which buttons a run or a job has.
"""
