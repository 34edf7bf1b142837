"""The `embedq` data source class that Spark instantiates.

Every Spark session imports this module during discovery, so readers and writers load on demand.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from pyspark.sql.datasource import DataSource, DataSourceStreamReader
from pyspark.sql.types import StructType

from embedq.spark.datasource.columns import check_schema, schema_of
from embedq.spark.datasource.options import parse_read_options

if TYPE_CHECKING:
    from embedq.spark.datasource.reader import BatchReader
    from embedq.spark.datasource.writer import BatchWriter, StreamWriter


class EmbedqDataSource(DataSource):
    """The implementation of `format("embedq")` for batch and streaming reads and writes."""

    @classmethod
    def name(cls) -> str:
        """Return the name of the format."""
        return "embedq"

    def schema(self) -> StructType:
        """Return the columns for the `include` option. Raises InvalidOption."""
        options = parse_read_options(self.options)
        return schema_of(options.feed, job_columns=options.job_columns)

    def reader(self, schema: StructType) -> BatchReader:
        """Create a batch reader. Raises InvalidOption."""
        from embedq.spark.datasource.reader import BatchReader  # noqa: PLC0415

        read_options = parse_read_options(self.options)
        check_schema(read_options.feed, schema)
        return BatchReader(read_options, schema)

    def streamReader(self, schema: StructType) -> DataSourceStreamReader:  # noqa: N802 - Spark's name
        """Create a streaming reader. Raises InvalidOption."""
        from embedq.spark.datasource.streaming import create_stream_reader  # noqa: PLC0415

        read_options = parse_read_options(self.options)
        check_schema(read_options.feed, schema)
        return create_stream_reader(read_options, schema)

    def writer(self, schema: StructType, overwrite: bool) -> BatchWriter:  # noqa: FBT001
        """Create a batch writer. Raises InvalidOption or InvalidPayload."""
        from embedq.spark.datasource.writer import BatchWriter, parse_write_options  # noqa: PLC0415

        return BatchWriter(
            parse_write_options(self.options, schema, streaming=False, overwrite=overwrite)
        )

    def streamWriter(  # noqa: N802 - Spark's name
        self,
        schema: StructType,
        overwrite: bool,  # noqa: FBT001
    ) -> StreamWriter:
        """Create a streaming writer. Raises InvalidOption or InvalidPayload."""
        from embedq.spark.datasource.writer import StreamWriter, parse_write_options  # noqa: PLC0415

        return StreamWriter(
            parse_write_options(self.options, schema, streaming=True, overwrite=overwrite)
        )
