"""The side of a machine that lends its devices to pools and to runs that invite."""
