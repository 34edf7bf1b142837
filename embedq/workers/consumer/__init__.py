"""The declaration of a consumer: its options, its handler's signature and its registration."""
