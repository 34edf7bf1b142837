"""The network protocols that embedq serves: MMQP, PHPMQ, SSPQ, TMQ and zbus."""
