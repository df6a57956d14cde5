"""Plots and tables of the curves of runs, including live plots in notebooks."""
