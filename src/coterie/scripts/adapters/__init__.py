"""Adapters that connect unchanged scripts of training frameworks to `me.prepare`."""
