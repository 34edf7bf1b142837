"""Steps and waits: how a run stores them, replays them and suspends its job."""
