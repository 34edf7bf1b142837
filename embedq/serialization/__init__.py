"""What `embedq.payload` needs for pydantic models, and the checks that encoding loses nothing."""
