"""The JSON form of arguments and results, and their decoding by annotation."""
