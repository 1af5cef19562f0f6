"""Read large parquet files, such as RefinedWeb, one row group at a time. Importing pyarrow for it takes 0.5 s."""
