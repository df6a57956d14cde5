"""The page that shows runs in a browser, and their Prometheus metrics.

Events are folded into a `digest` of bounded size, which `index` keeps beside the log. `view` turns
it into what `page/` draws, and `app` sends the parts that have changed.
"""
