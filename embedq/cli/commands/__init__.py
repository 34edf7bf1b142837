"""The subcommands of `embedq`, registered in `embedq.cli.program`."""
