"""How the error of a step is stored, and rebuilt in a replay."""
