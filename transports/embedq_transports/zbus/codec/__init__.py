"""Sans-IO components of the zbus codec. The entry point is `zbus.wire.ServerWire`."""
