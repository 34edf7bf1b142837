"""Loading, aggregation and rendering for `report()`. Rendering does not use Spark."""
