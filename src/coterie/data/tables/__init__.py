"""Reads the cells of tables from CSV, Excel, Parquet and JSON files."""
