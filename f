skipped
one
