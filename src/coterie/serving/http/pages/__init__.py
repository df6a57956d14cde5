"""The web pages for trying a model in a browser, and the private routes behind them."""
